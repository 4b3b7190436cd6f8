"""A newcomer's plausible guess at a command or a service is told what to run instead."""

from typing import Any

import pytest
from covey.config.cluster_file import read_outline
from covey.errors import NoService, Unreachable
from support.bus.samples import broker_status, party


@pytest.mark.parametrize(
    ("line", "advice"),
    [
        ("node stop", "covey lab stop NODE"),
        ("controller ls", "covey plugin ls"),
        ("help tap", "`covey tap --help`"),
        ("cluster help apply", "`covey cluster apply --help`"),
        ("node rm n2", "Did you mean undefine?"),
        ("registry rm /a", "Did you mean delete?"),
        ("cluster rollout cancel", "covey cluster rollback VERSION"),
        ("node status", "Did you mean show?"),
        ("cluster stop", "Did you mean offline?"),
        ("call shop.order", "`covey call shop order`"),
        ("call shop", "`covey call shop describe`"),
    ],
)
def test_a_wrong_command_gets_advice(covey: Any, line: str, advice: str) -> None:
    result = covey(*line.split())
    assert result.exit_code == 2
    assert advice in result.stderr


@pytest.mark.parametrize(
    ("line", "missing", "hint"),
    [
        ("call stock reserve", "stock", "it is on n2: use --node n2 or --node any"),
        ("call stock.reserve item=tea", "stock.reserve", "`covey call stock reserve --node n2`"),
        ("call stok reserve", "stok", "did you mean 'stock', on n2?"),
        ("call mail send", "mail", "covey bus services"),
        ("call stock reserve", "database", "the original hint"),
        ("ping stock", "stock", "it is on n2: ping stock@n2"),
    ],
)
def test_a_missing_service_is_looked_for_on_the_reachable_nodes(
    covey: Any, bus: Any, line: str, missing: str, hint: str
) -> None:
    statuses = {1: broker_status(1), 2: broker_status(2, parties=[party("client-1", 7, "stock")]), 3: Unreachable("n3")}
    command, service, *rest = line.split()
    bus.responses |= {
        (service, rest[0] if rest else command): NoService("no such service", "the original hint", service=missing),
        ("bus", "tap_names"): {1: "n1", 2: "n2", 3: "n3"},
        ("bus", "status"): lambda: statuses[bus.options[-1]["node"]],
    }
    result = covey(*line.split())
    assert result.exit_code == NoService.exit_code
    assert hint in result.stderr


def test_a_call_with_the_taps_spelling_of_a_node_is_told_the_option(covey: Any, bus: Any) -> None:
    assert "`covey call stock reserve --node n2`" in covey("call", "stock@n2", "reserve").stderr


def test_a_node_file_in_place_of_a_cluster_file_gets_one_finding() -> None:
    (finding,) = read_outline("cluster: {name: a}\nnode: {name: n1}\n", "n1.yaml", ["resources"]).findings
    assert "covey node start" in finding.hint
