"""The commands that define, undefine, start and stop registry servers."""

import json
from typing import Any

import pytest
from covey.errors import NoQuorum, Refused
from support.registry import results
from support.status import cluster_status, node_status, server_status

CHANGED = {"index": 9, "servers": [1], "learners": [2], "stopped": []}


def registry_status(*states: str, lag: int | None = 0) -> dict[str, Any]:
    rows = [
        server_status(number, state, incarnation=[0, 2, 9] if state != "offline" else None, lag=lag, name=f"n{number}")
        for number, state in enumerate(states, 1)
    ]
    return results.registry_status(servers=rows)


def in_sequence(*responses: Any) -> Any:
    """Return a handler that gives the responses in order and then repeats the last one."""
    remaining = list(responses)
    return lambda **_: remaining.pop(0) if len(remaining) > 1 else remaining[0]


@pytest.fixture
def fast_polling(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("covey.components.operations.waiting.POLL_INTERVAL_SECONDS", 0.001)


@pytest.mark.usefixtures("fast_polling")
def test_servers_are_defined_one_after_the_other_and_waited_for(covey, bus) -> None:
    bus.responses["dcm", "node_ls"] = [node_status(2)]
    bus.responses["dcm", "registry_define_server"] = CHANGED
    bus.responses["registry", "status"] = in_sequence(
        NoQuorum("electing"),
        registry_status("primary", "learner", lag=7),
        registry_status("primary", "follower"),
        registry_status("primary", "follower", "follower"),
    )
    result = covey("registry", "define-server", "n2", "3", "-o", "json")
    assert result.exit_code == 0, result.output
    numbers = [arguments["number"] for service, verb, arguments in bus.calls if verb == "registry_define_server"]
    assert numbers == [2, 3]
    assert json.loads(result.stdout)["data"] == {
        "servers": registry_status("primary", "follower", "follower")["servers"]
    }


@pytest.mark.parametrize(
    ("words", "verb", "arguments"),
    [
        (["define-server", "2", "--no-wait"], "registry_define_server", {"number": 2}),
        (["undefine-server", "2"], "registry_undefine_server", {"number": 2}),
        (["online", "2", "--no-wait"], "registry_online", {"number": 2}),
        (["offline", "2", "--no-wait"], "registry_offline", {"number": 2}),
        (["offline", "2", "--no-wait", "--force"], "registry_offline", {"number": 2, "forced": True}),
        (["offline", "2", "--no-wait", "--allow-outage"], "registry_offline", {"number": 2, "forced": True}),
    ],
)
def test_command_sends_its_request_and_lists_the_servers(
    words: list[str], verb: str, arguments: dict[str, Any], covey, bus
) -> None:
    bus.responses["dcm", verb] = CHANGED
    bus.responses["dcm", "cluster_status"] = cluster_status(quorate=False, node_state="offline")
    bus.responses["registry", "status"] = registry_status("primary", "learner", lag=3)
    result = covey("registry", *words)
    assert result.exit_code == 0, result.output
    assert ("dcm", verb, arguments) in bus.calls
    lines = [line.split() for line in result.stdout.splitlines()]
    assert lines == [
        ["SERVER", "STATE", "INCARNATION", "LAG"],
        ["n1", "primary", "0.2.9", "3"],
        ["n2", "learner", "0.2.9", "3"],
    ]


def test_a_refusal_and_a_timeout_are_reported_with_their_reasons(covey, bus, monkeypatch) -> None:
    bus.responses["dcm", "registry_offline"] = Refused("only 1 of 3 would answer", "bring the others back first")
    bus.responses["dcm", "cluster_status"] = cluster_status(quorate=False, node_state="offline")
    refused = covey("registry", "offline", "2", "-o", "json")
    assert refused.exit_code == 5
    assert json.loads(refused.stdout)["error"]["hint"] == "bring the others back first"
    bus.responses["dcm", "registry_online"] = CHANGED
    bus.responses["registry", "status"] = registry_status("primary", "offline", lag=None)
    # No second poll fits the timeout.
    monkeypatch.setattr("covey.components.operations.waiting.POLL_INTERVAL_SECONDS", 3600.0)
    timed_out = covey("registry", "online", "2", "--wait")
    assert timed_out.exit_code == 7 and "registry server n2: offline" in timed_out.stderr


@pytest.mark.parametrize(("followers", "tolerates", "warns"), [(0, 0, True), (1, 0, True), (2, 1, False)])
def test_undefine_server_warns_if_no_failure_is_tolerated(followers, tolerates, warns, covey, bus) -> None:
    status = registry_status("primary", *["follower"] * followers) | {"tolerates": tolerates}
    bus.responses["dcm", "registry_undefine_server"] = CHANGED
    bus.responses["registry", "status"] = status
    result = covey("registry", "undefine-server", "4", "-o", "json")
    assert result.exit_code == 0
    assert ("tolerates no server failure" in result.stderr) == warns
    output = json.loads(result.stdout)
    assert output["data"] == {"servers": status["servers"]}
    assert output["warnings"] == []
