"""A balance file must not list a node twice, even once by name and once by number."""

import datetime
from pathlib import Path
from typing import Any

import pytest
from covey.cli.cluster.balance import _plan_moves
from covey.components.dcm.move.balance_file import load_balance
from covey.components.interfaces.dcm import DcmMethods, call_dcm
from covey.errors import InvalidFile
from support.status import node_status


class FakeSession:
    """A session that only lists the nodes."""

    async def call(self, service: str, what: str) -> list[dict[str, Any]]:
        assert (service, what) == ("dcm", "node_ls")
        return [node_status(3)]

    def dcm(self) -> DcmMethods:
        return call_dcm(self)


@pytest.mark.parametrize(
    "pools",
    [
        "{p: {nodes: [n3, 3], clusters: {lab: 2}}}",
        "{p: {nodes: [n3], clusters: {lab: 1}}, q: {nodes: [3], clusters: {x: 1}}}",
    ],
)
async def test_a_node_listed_by_name_and_by_number_is_refused(pools: str, tmp_path: Path) -> None:
    noon = datetime.datetime(2026, 11, 23, 12, tzinfo=datetime.UTC)
    file = tmp_path / "pools.yaml"
    file.write_text(f"covey: 1\npools: {pools}\n")
    with pytest.raises(InvalidFile, match="is node 3, which is already in pool 'p'"):
        await _plan_moves(FakeSession(), load_balance(file), noon)  # type: ignore[arg-type]
