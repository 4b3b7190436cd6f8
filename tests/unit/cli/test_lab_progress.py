"""A lab's deadline follows its progress, and its nodes are defined concurrently."""

import asyncio
from contextlib import nullcontext
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from unittest.mock import AsyncMock

import pytest
from covey.cli.core.options import Settings
from covey.cli.core.session import Session
from covey.cli.lab import defining, lifecycle
from covey.cli.lab.layout import Lab, Node
from covey.cli.lab.progress import STALL_SECONDS, Progress
from covey.components.interfaces.dcm import call_dcm
from covey.components.interfaces.nodes import PreparedNode
from covey.components.operations.waiting import poll_until
from covey.errors import NodeOnline, Refused, Timeout


def test_each_new_step_renews_the_deadline() -> None:
    now, shown = 0.0, []
    progress = Progress(None, lambda *state: shown.append(state), lambda: now)
    progress.stage("waiting", 9)
    now += 50
    progress.reach(5)
    assert progress.remaining_seconds == STALL_SECONDS
    now += 50
    progress.reach(4)
    progress.reach(5)
    assert progress.remaining_seconds == STALL_SECONDS - 50, "a node that flaps is no progress"
    assert shown == [("waiting", 0, 9), ("waiting", 5, 9)]


def test_an_explicit_timeout_limits_the_whole_command() -> None:
    now = 0.0
    progress = Progress(10.0, lambda *_: None, lambda: now)
    now += 7
    progress.stage("waiting", 9)
    progress.step()
    assert progress.remaining_seconds == 3


@pytest.mark.parametrize(
    ("seconds_left", "message"),
    [(0.0, "timed out after 60 s waiting for all nodes; last state: n5 offline"), (30.0, "dcm did not respond")],
)
async def test_a_deadline_that_ends_during_a_call_is_not_blamed_on_the_call(
    monkeypatch: pytest.MonkeyPatch, seconds_left: float, message: str
) -> None:
    """A lab's session has no timer. Each call gets the remaining time instead."""
    monkeypatch.setattr("covey.components.operations.waiting.POLL_INTERVAL_SECONDS", 0.0)
    session = Session(SimpleNamespace(name="lab", node=SimpleNamespace(number=1)), Settings(), 60.0)
    states = ["n5 offline"]

    async def fetch() -> str:
        if states:
            return states.pop()
        session.end = asyncio.get_running_loop().time() + seconds_left
        raise Timeout("dcm did not respond")

    with pytest.raises(Timeout) as raised:
        await poll_until(session, fetch, str, lambda _: False, "all nodes")
    assert raised.value.message == message


async def test_work_overlaps_up_to_the_limit_and_stops_at_the_first_error() -> None:
    running, max_running, started = 0, 0, []

    async def work(item: int) -> None:
        nonlocal running, max_running
        started.append(item)
        running += 1
        max_running = max(max_running, running)
        try:
            await asyncio.sleep(0)
            if item == 7:
                raise Refused("no")
        finally:
            running -= 1

    with pytest.raises(Refused):
        await defining.for_each(range(100), 3, work)
    assert (max_running, running) == (3, 0)
    assert started == sorted(started) and len(started) < 20


async def test_a_define_that_timed_out_is_repeated_but_a_refused_one_is_not(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(defining, "RETRY_DELAY_SECONDS", (0.0, 0.0))
    errors, calls = [Timeout("slow"), Refused("no")], []

    class Member:
        remaining_seconds = 60.0

        def dcm(self):
            return call_dcm(self)

        async def call(self, _service: str, verb: str, **arguments: Any) -> Any:
            if verb == "node_prepare":
                return PreparedNode(f"token {len(calls)}", "", "", "", "", ())
            calls.append((arguments["token"], arguments.get("if_absent", False)))
            raise errors.pop(0)

    member: Any = Member()
    with pytest.raises(Refused):
        await defining._define_with_retries(member, Node(2, Path(), 7400), "127.1.0.2:7400", member)
    assert calls == [("token 0", False), ("token 1", True)]


async def test_a_node_that_joins_under_a_rolled_back_definition_is_defined_again(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    steps = []

    async def define(*_arguments: Any) -> None:
        steps.append("define")
        if len(steps) == 1:
            raise NodeOnline("this node is online in that cluster under an older definition")

    async def wait_for_state(_session: Any, state: str, *_others: str) -> None:
        steps.append(state)

    monkeypatch.setattr(defining, "_define_with_retries", define)
    monkeypatch.setattr(defining, "_wait_for_state", wait_for_state)
    monkeypatch.setattr(Progress, "session", lambda *_: nullcontext())
    lab = Lab(tmp_path, 2, 7400)
    await defining.define_nodes(lab, list(lab)[1:], None, Progress(None, lambda *_: None), lambda _: None)
    assert steps == ["define", "undefined", "define", "online"]


async def test_a_lab_is_not_up_while_the_cluster_lacks_one_of_its_nodes(tmp_path: Path) -> None:
    async def cluster_status() -> Any:
        return SimpleNamespace(nodes=[SimpleNamespace(number=1, name="n1", state="online")])

    session = Session(SimpleNamespace(name="lab", node=SimpleNamespace(number=1)), Settings(), 0.01)
    session.dcm = lambda: SimpleNamespace(cluster_status=cluster_status)
    with pytest.raises(Timeout, match="n1 online, n2 undefined"):
        await lifecycle._wait_all_online(
            Lab(tmp_path, 2, 7400), session, Progress(None, lambda *_: None), lambda _: None
        )


@pytest.mark.parametrize(("nodes", "nice"), [(40, None), (41, 10), (64, 12), (128, 15), (250, 18)])
async def test_the_nodes_of_a_larger_lab_leave_more_cpu_time_to_the_servers(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path, nodes: int, nice: int | None
) -> None:
    nice_values: dict[int, int] = {}
    monkeypatch.setattr(lifecycle, "ensure_started", lambda node, *_: node.number)
    monkeypatch.setattr(lifecycle, "wait_until_responding", AsyncMock())
    monkeypatch.setattr(lifecycle, "lower_priority", nice_values.__setitem__)
    monkeypatch.setattr(lifecycle, "_find_member", AsyncMock(side_effect=Refused("all nodes have started")))
    lab = Lab(tmp_path, nodes, 7400, servers=3)
    with pytest.raises(Refused, match="all nodes have started"):
        await lifecycle.bring_up(lab, Progress(None, lambda *_: None), lambda _: None, [])
    assert nice_values == (dict.fromkeys(range(4, nodes + 1), nice) if nice else {})
