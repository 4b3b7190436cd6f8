"""Groups on real brokers with the real registry and liveness, in a cluster of two nodes."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from contextvars import ContextVar
from functools import partial
from pathlib import Path
from unittest.mock import Mock

import msgspec
import pytest
from covey import errors
from covey.bus.rpc.client import Client, connect
from covey.bus.values.nesting import PORTABLE_DEPTH
from covey.components.client import groups as groups_client
from covey.components.client.groups import Group, GroupEvent, GroupEvents, GroupProposal
from covey.components.groups import service as groups_service
from covey.components.groups.pollers import Pollers
from covey.components.groups.requests import JoinGroup
from covey.components.groups.settings import Settings
from covey.components.liveness import service as liveness_service
from covey.components.management.diagnostics.doctor import groups as doctor
from covey.components.registry import service as registry_service
from covey.components.registry.messages import ReadSystem
from covey.components.registry.system_log import SystemLog
from support.nodes.with_fake_dcm import Mains, Node, free_port, node
from support.waiting import wait_until

MAINS: Mains = {
    "registry": registry_service.main,
    "liveness": liveness_service.main,
    "groups": groups_service.main,
}


@asynccontextmanager
async def pair(folder: Path) -> AsyncIterator[tuple[Node, Node]]:
    port = free_port()
    async with node(folder, 1, port, (2,), MAINS) as one, node(folder, 2, port, (1,), MAINS) as two:
        await one.until("registry.writes")
        await two.until("groups")
        yield one, two


@asynccontextmanager
async def client(host: Node) -> AsyncIterator[Client]:
    async with connect(endpoint=host.broker.endpoint) as bus:
        yield bus


async def next_events(member: Group, count: int) -> list[GroupEvent]:
    events = []
    async for event in member:
        events.append(event)
        if len(events) == count:
            break
    return events


async def test_groups_boot_in_order_and_the_registry_has_a_reserved_group(folder: Path) -> None:
    async with pair(folder) as (one, two):
        for host in (one, two):
            order = [step for step in host.steps if step in (9, 12, 13, 14)]
            assert order == [9, 12, 13, 14]
        assert one.steps.index(14) < one.steps.index(15) < one.steps.index(16)
        async with client(two) as bus:
            await wait_until(partial(bus.call, "groups", "ls"), "the second node to learn of the group")
            status = await bus.call("groups", "show", name="sys.registry")
            assert [(entry["node"], entry["member"]) for entry in status["members"]] == [(1, "registry")]
            with pytest.raises(errors.Denied):
                await bus.call("groups", "join", group="sys.mine")
            with pytest.raises(errors.NotFound):
                await bus.call("groups", "show", name="nothing")
            with pytest.raises(errors.Refused, match="your own node"):
                await bus.call("groups", "join", group="db", node=1)


@pytest.mark.slow
async def test_members_on_two_nodes_receive_the_same_events(folder: Path) -> None:
    async with pair(folder) as (one, two), client(one) as here, client(two) as there:
        async with Group(here, "db", state={"leader": 1}) as first, Group(there, "db") as second:
            assert second.state == {"leader": 1}
            await first.broadcast("hello")
            await second.broadcast({"answer": 42})
            await second.set_state([1, 2])
            first_events, second_events = await next_events(first, 6), await next_events(second, 4)
            assert [(event.kind, event.body) for event in second_events] == [
                ("joined", None),
                ("message", "hello"),
                ("message", {"answer": 42}),
                ("state", [1, 2]),
            ]
            assert [event.kind for event in first_events[:2]] == ["joined", "state"]
            assert [event.sequence for event in first_events[2:]] == [event.sequence for event in second_events]
            assert [member.node for member in first.members] == [1, 2] == [m.node for m in second.members]
            assert first.view == second.view and first.state == [1, 2]
            with pytest.raises(errors.TooLarge):
                await first.broadcast("x" * 70_000)
            deepest = msgspec.msgpack.decode(b"\x91" * PORTABLE_DEPTH + b"\0")
            for send in (first.broadcast, first.set_state, first.propose):
                with pytest.raises(errors.UsageError, match="levels deep"):
                    await send([deepest])
            await first.broadcast(deepest)
            assert [event.body for event in await next_events(second, 1)] == [deepest]
            with pytest.raises(errors.NotMember):
                await here.call("groups", "broadcast", group="other", body="x")
        assert await here.call("groups", "ls") == [
            entry for entry in await here.call("groups", "ls") if entry["name"].startswith("sys.")
        ]


async def test_a_member_fails_when_its_connection_closes(folder: Path) -> None:
    async with pair(folder) as (one, two), client(one) as here, Group(here, "db") as watcher:
        await next_events(watcher, 1)
        async with client(two) as there:
            await there.call("groups", "join", group="db")
            await next_events(watcher, 1)
        (event,) = await next_events(watcher, 1)
        assert event.kind == "failed" and event.who[0].node == 2
        assert [member.node for member in event.members] == [1]


async def test_members_survive_a_restart_of_the_groups_process(folder: Path) -> None:
    """A member that disconnects during the restart fails, and no message is lost."""
    async with (
        pair(folder) as (one, two),
        client(one) as here,
        client(two) as there,
        Group(here, "db") as first,
        Group(there, "db") as second,
    ):
        await first.broadcast("before")
        await next_events(first, 3)
        one.functions.discard("groups")
        async with client(one) as short_lived:
            await short_lived.call("groups", "join", group="db")
            await next_events(first, 1)
            await one.stop("groups")
        one.start("groups")
        await one.until("groups")
        await second.broadcast("after")
        kinds = [(event.kind, event.body) for event in await next_events(first, 2)]
        assert sorted(kinds, key=str) == [("failed", None), ("message", "after")]
        seen = [(event.kind, event.body) for event in await next_events(second, 5)]
        assert seen[:3] == [("joined", None), ("message", "before"), ("joined", None)] and seen[3:] == kinds


@pytest.mark.slow
async def test_vote_functions_decide_proposals_and_expulsions_that_an_observer_sees(folder: Path) -> None:
    async with (
        pair(folder) as (one, two),
        client(one) as here,
        client(two) as there,
        client(two) as observer,
        Group(here, "db", voted=["expel"]) as first,
        Group(there, "db") as second,
    ):
        watch = GroupEvents(observer, "db")
        await watch.begin()
        seen: list[tuple[str, object, int]] = []
        has_voted = ContextVar("has_voted", default=False)

        @first.vote
        def plain(proposal: GroupProposal) -> object:
            assert not has_voted.get(), "each vote has its own context"
            has_voted.set(True)
            seen.append((proposal.kind, proposal.body, proposal.phase))
            if proposal.kind == "expel":
                return "approve"
            return ("reject", "not on a Friday") if proposal.body == "no" else "continue"

        @second.vote
        async def waits(proposal: GroupProposal) -> str:
            await asyncio.sleep(0)
            if proposal.body == "raise":
                raise ValueError("no idea")
            return "approve"

        await second.propose("switch", phases=2)
        assert seen == [("message", "switch", 1), ("message", "switch", 2)]
        with pytest.raises(errors.Rejected, match="not on a Friday") as caught:
            await second.propose("no")
        assert [v["vote"] for v in caught.value.details["votes"] if v["node"] == 1] == ["reject"]
        await first.propose("raise", default="approve")
        with pytest.raises(errors.UsageError):
            await first.propose("x", phases=99)
        with pytest.raises(errors.NotFound):
            await first.expel("nobody")
        assert (await anext(watch)).kind == "decided" and len(watch.members) == 2
        tallies = await here.call("groups", "transcript", name="db")
        assert [(t["op"], t["body"], t["outcome"]) for t in tallies] == [
            ("message", "switch", "decided"),
            ("message", "no", "rejected"),
            ("message", "raise", "decided"),
        ]
        silent = next(v for v in tallies[2]["votes"] if v["node"] == 2)
        assert (silent["vote"], silent["how"], silent["why"]) == ("approve", "abstained", "ValueError: no idea")
        await first.expel(second.members[1], reason="tired")
        assert seen[-1] == ("expel", "tired", 1)
        events = [event async for event in second]
        assert (events[-1].kind, events[-1].body) == ("expelled", "tired")
        assert [(e.kind, e.body) for e in events[-4:-1]] == [
            ("decided", "switch"),
            ("rejected", "no"),
            ("decided", "raise"),
        ]
        with pytest.raises(errors.NotMember):
            await second.broadcast("still here?")


async def test_closing_an_observer_or_its_connection_ends_its_poll_and_its_iteration(
    folder: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    tables: set[Pollers] = set()
    add = Pollers.add
    monkeypatch.setattr(Pollers, "add", lambda table, *arguments: tables.add(table) or add(table, *arguments))
    monkeypatch.setattr(groups_client, "POLL_SECONDS", 60.0)

    def count_polls() -> int:
        return sum(len(table._waiting.get("db", ())) for table in tables)

    async with pair(folder) as (one, _), client(one) as bus:
        async with GroupEvents(bus, "db") as events:
            reads = [asyncio.create_task(anext(each, "ended")) for each in (events, GroupEvents(bus, "db"))]
            await wait_until(lambda: count_polls() == 2)
        await wait_until(lambda: count_polls() == 1)
        await bus.close()
        assert await asyncio.gather(*reads) == ["ended", "ended"]


async def test_the_iteration_of_a_forgotten_groups_member_ends(folder: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    engine = partial(groups_service.GroupsEngine, settings=Settings(max_groups=2))
    monkeypatch.setattr(groups_service, "GroupsEngine", engine)
    monkeypatch.setattr(groups_client, "POLL_SECONDS", 0.1)
    async with node(folder, 1, free_port(), (), MAINS) as one, client(one) as bus:
        await one.until("registry.writes")
        async with Group(bus, "first") as slow:
            await slow.expel(slow.me)
            async with Group(bus, "second") as second:
                assert [(event.kind, event.missed) for event in await next_events(second, 1)] == [("joined", 0)]
            assert [(event.kind, event.missed) async for event in slow] == [("failed", 1)]


async def test_a_member_fails_if_its_exit_has_overtaken_its_join(folder: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    service = Mock(wraps=groups_service.GroupsService)
    monkeypatch.setattr(groups_service, "GroupsService", service)
    async with node(folder, 1, free_port(), (), MAINS) as one, client(one) as bus:
        await one.until("registry.writes")
        (engine,) = service.call_args.args
        async with Group(bus, "job") as watcher:
            async with client(one) as other:
                name = (await other.call("groups", "join", group="job"))["member"]["member"]
            assert (await next_events(watcher, 3))[-1].kind == "failed"
            await engine.join(JoinGroup("job", name), "")
            assert [event.kind for event in await next_events(watcher, 2)] == ["joined", "failed"]


async def test_doctor_warns_of_the_limits(folder: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    async with node(folder, 1, free_port(), (), MAINS) as one, client(one) as bus:
        await one.until("registry.writes")
        assert not await doctor.check_group_limits(bus)
        monkeypatch.setattr(doctor, "LIMITS", Settings(max_groups=1, max_members=1))
        assert [finding.code for finding in await doctor.check_group_limits(bus)] == ["doctor.limit"] * 2


async def test_a_read_of_the_log_is_not_repeated_while_it_runs(folder: Path) -> None:
    async with node(folder, 1, free_port(), (), MAINS) as one, client(one) as bus:
        await one.until("registry.writes")
        read = partial(SystemLog(bus).execute, ReadSystem("id", "group"), "")
        first, retry = await asyncio.gather(read(), read())
        assert first is not None and retry is None
        assert await read() is not None
