"""A cluster that release 0.6.0 has filled with empty groups gets room once all nodes are upgraded."""

from __future__ import annotations

import asyncio
from collections.abc import Iterable

import covey
import pytest
from covey import testing
from covey.testing import Node
from support.waiting import block_until
from upgrade.mixed_cluster import PYTHONS, form_with_three_servers, make_primary, nodes_of, upgrade
from upgrade.releases import V0_6

pytestmark = pytest.mark.long

MAX_GROUPS = 50
LIMITS = {"max_groups": MAX_GROUPS, "max_empty_groups": 4, "min_empty_duration": 1.0, "forget_interval": 1.0}

LOWER_LIMITS = f"""
from functools import partial
from covey.components.groups import settings
known = {{name: value for name, value in {LIMITS}.items() if hasattr(settings.Settings, name)}}
settings.Settings = partial(settings.Settings, **known)
"""
"""Runs first in each daemon of either release, because no node file can set these limits."""


def finding_codes(node: Node) -> set[str]:
    return {finding["code"] for finding in node.call("dcm", "doctor", timeout=60)}


def use_groups(node: Node, names: Iterable[str]) -> int:
    """Send a message in each group and leave it. Return the highest sequence number, or 0 if all were refused."""

    async def use(bus: covey.Connection, name: str, turns: asyncio.Semaphore) -> int:
        try:
            async with turns, bus.group(name) as group:
                joined = await anext(group)
                assert (joined.kind, joined.missed) == ("joined", 0)
                return await group.broadcast("hello")
        except (covey.errors.Refused, covey.errors.Timeout):
            return 0

    async def use_all() -> int:
        turns = asyncio.Semaphore(32)
        async with node.connect() as bus:
            return max(await asyncio.gather(*(use(bus, name, turns) for name in names)))

    return asyncio.run(use_all())


def test_a_full_cluster_forgets_after_the_upgrade_and_still_serves_an_older_node(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(testing, "_START", LOWER_LIMITS + testing._START)
    with nodes_of(V0_6, V0_6, V0_6, isolation="inline") as cluster:
        first, second, third = form_with_three_servers(cluster)
        sequence = use_groups(first, ["oldest"])
        use_groups(first, (f"job-{number}" for number in range(MAX_GROUPS)))
        upgrade(first)
        upgrade(second)
        make_primary(first)
        block_until(lambda: "doctor.limit" in finding_codes(second))
        assert "doctor.server_outdated" not in finding_codes(second)
        assert not use_groups(second, ["new"])
        assert third.stop() == 0
        assert not use_groups(second, ["new"])

        third.python = first.python
        third.start()
        third.wait_online()
        block_until(lambda: use_groups(second, ["new"]))
        first.wait(
            "few groups in the log",
            lambda page: len({entry["slot"] for entry in page["entries"]}) < MAX_GROUPS / 3,
            ask=("registry", "system"),
            kind="group",
        )
        assert not finding_codes(second) & {"doctor.limit", "doctor.server_outdated"}

        assert third.stop() == 0
        third.python = PYTHONS[V0_6]
        third.start()
        third.wait_online()
        for primary in (first, third, second):
            make_primary(primary)
            block_until(lambda: "doctor.server_outdated" in finding_codes(second))
            for node in (third, first, second):
                previous = sequence
                sequence = use_groups(node, ["oldest"])
                assert sequence > previous
                assert use_groups(node, [f"{primary.name}-{node.name}"])
        second.wait(
            "the alert",
            lambda rows: any(row["fired"] for row in rows if row["name"] == "registry-server-outdated"),
            ask=("resources", "condition_ls"),
        )
