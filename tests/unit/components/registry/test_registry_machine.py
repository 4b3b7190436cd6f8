"""A single server's state machine in scripted steps: phases, responses, retries, watches and limits."""

from __future__ import annotations

from collections.abc import Callable
from random import Random
from typing import Any

import msgspec
import pytest
from covey.bus.machine import Address, ImpossibleTransition, Persist, Persisted, Publish, Received, Send
from covey.components.registry import messages
from covey.components.registry.machine import RegistryMachine
from covey.components.registry.messages import (
    AppendSystem,
    Comparison,
    FindPrimary,
    GenerationSeen,
    Get,
    Leading,
    List,
    ListSystem,
    Operation,
    ReadSystem,
    Status,
    Transact,
    Watch,
)
from covey.components.registry.raft import states
from covey.components.registry.raft.replay import recover
from covey.components.registry.requests import queries
from covey.components.registry.settings import Settings
from covey.components.registry.state import entries, records
from covey.components.registry.storage.contents import Damage, Loaded
from covey.errors import (
    BadArguments,
    BadKey,
    Compacted,
    CoveyError,
    Damaged,
    KeyNotFound,
    NoQuorum,
    Overloaded,
    ReadOnly,
    Refused,
    StaleEpoch,
    TooLarge,
    UsageError,
)

NewRun = Callable[..., Any]


def put(key: str, value: Any = 1, id: str = "", mod_revision: int | None = None) -> Transact:
    compare = () if mod_revision is None else (Comparison(key, mod_revision),)
    return Transact(id, compare, (Operation("put", key, value),))


def error_of(run: Any, request: Any) -> CoveyError:
    response = run.execute(request)
    assert isinstance(response, CoveyError), response
    return response


# --- phases ---------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("synced", [0, 1, 2])
def test_a_replica_of_an_obsolete_generation_stays_offline_despite_writes_in_flight(run: Any, synced: int) -> None:
    run.step()
    for number in range(synced):
        run.sync(number + 1)
    run.step(GenerationSeen(60))
    assert run.machine.phase == "offline" and not run.machine.leading.primary
    run.sync()
    run.now += 100
    run.step()
    assert run.machine.phase == "offline", "and it elects itself no more"
    assert "is at generation 60" in run.machine.damaged[0].reason


def test_a_start_persists_a_new_term_and_commits_its_first_entry(run: Any) -> None:
    assert run.machine.deadline == 0.0
    (campaign_writes,) = [effect for effect in run.step() if isinstance(effect, Persist)]
    hard_state = records.decode_single(campaign_writes.data[0], records.HARD_STATE)
    assert (hard_state.term, records.decode_vote(hard_state)) == (2, 1)
    run.sync(1)
    (term_started,) = run.pending
    entry = entries.decode(records.decode(term_started.data[0], 0, records.digest_of(run.disk[0][0])))
    assert entry == entries.Entry(2, 2, 0, entries.TermStarted(1))
    assert run.machine.phase == "stale" and run.machine.leading == Leading(0, 0, "stale", False, 1)
    run.sync()
    assert run.machine.phase == "reads" and run.machine.leading == Leading(2, 1, "reads", False, 2)
    assert run.published[-2] == Publish("registry.leading", Leading(2, 1, "reads", False, 2))
    assert run.published[-1] == Publish(
        "registry.phase", {"phase": "reads", "writable": False, "epoch": 2, "primary": 1}
    )


def test_only_stale_reads_are_served_before_the_first_commit(run: Any) -> None:
    run.step()
    run.sync(1)
    stale = run.replies[run.submit(Get("/cluster/servers", "stale"))]
    assert stale["consistency"] == "stale" and stale["revision"] == 1
    assert run.replies[run.submit(List("/", "stale"))]["consistency"] == "stale"
    for request in (Get("/cluster/servers"), List("/"), Watch("/", 1, 1.0), ListSystem("k")):
        rejection = run.replies[run.submit(request)]
        assert type(rejection) is NoQuorum and "phase 1 is incomplete" in rejection.message
    rejection = run.replies[run.submit(put("/app/a"))]
    assert type(rejection) is ReadOnly and "phase 1 is incomplete" in rejection.message
    run.sync()
    assert run.execute(Get("/cluster/servers"))["consistency"] == "linear"


def test_writes_open_only_with_the_group_and_a_durable_entry(run: Any) -> None:
    run.step()
    run.sync()
    rejection = error_of(run, put("/app/a"))
    assert type(rejection) is ReadOnly and "the group sys.registry is not formed yet" in rejection.message
    assert run.execute(Status())["closed_because"] == rejection.message.removeprefix("writes are closed: ")
    run.step(messages.GroupFormed())
    assert run.machine.phase == "reads"
    rejection = run.replies[run.submit(put("/app/a"))]
    assert type(rejection) is ReadOnly and "not committed yet" in rejection.message
    run.sync()
    assert run.machine.phase == "writes" and run.machine.leading == Leading(2, 1, "writes", True, 3)
    assert run.execute(put("/app/a")) == {"revision": 2, "succeeded": True}
    run.step(messages.GroupFormed())
    assert not run.pending, "a repeated report of the group writes nothing"


def test_a_group_that_forms_early_is_remembered(run: Any) -> None:
    run.step()
    run.step(messages.GroupFormed())
    assert run.machine.phase == "stale"
    run.sync()
    run.sync()
    assert run.machine.phase == "writes"


def test_every_start_begins_a_new_epoch_with_writes_disabled(run: Any, new_run: NewRun) -> None:
    run.open_writes()
    run.execute(put("/app/a"))
    again = new_run(run.disk)
    again.step()
    again.sync()
    assert again.machine.leading == Leading(3, 1, "reads", False, 5)
    assert type(error_of(again, put("/app/b"))) is ReadOnly
    status = again.execute(Status())
    assert status["incarnation"] == [0, 3, 5] and status["revision"] == 2


def test_a_damaged_replica_serves_only_its_status() -> None:
    damage = Damage("/x/log-1", 77, "the checksum does not fit")
    machine = RegistryMachine(1, recover(Loaded(damaged=(damage,)), Settings()), Settings(), Random(1))
    from covey.bus.machine import Asked, Reply

    effects = machine.step(1.0)
    assert not [effect for effect in effects if isinstance(effect, Persist)]
    for number, request in enumerate((Get("/a", "stale"), put("/app/a"), Watch("/", 1, 1.0), ListSystem("k"))):
        (reply,) = machine.step(1.0, Asked(number, request))
        assert isinstance(reply, Reply) and isinstance(reply.result, Damaged)
        assert "/x/log-1 is corrupt at byte 77" in reply.result.message
    (reply,) = machine.step(1.0, Asked(9, Status()))
    assert isinstance(reply, Reply)
    assert (reply.result["phase"], reply.result["primary"]) == ("offline", None)
    assert reply.result["servers"] == [
        {"number": 1, "state": "damaged", "voter": True, "incarnation": None, "lag": None},
    ]
    assert (reply.result["incarnation"], reply.result["revision"]) == (None, None)
    assert reply.result["damaged"] == [{"path": "/x/log-1", "position": 77, "reason": "the checksum does not fit"}]
    assert "damaged: /x/log-1 at byte 77" in reply.result["closed_because"]
    machine.step(1.0, messages.GroupFormed())
    (rejection,) = machine.step(1.0, Received(Address("groups"), AppendSystem("i", 0, "k", "s", b"")))
    assert isinstance(rejection, Send) and isinstance(rejection.message, messages.SystemRefused)
    (announcement,) = machine.step(1.0, Received(Address("registry", 2), FindPrimary()))
    assert isinstance(announcement, Send) and announcement.message == Leading(0, 0, "offline", False)
    machine.check_invariants()


def test_every_state_has_transitions_and_an_unknown_input_raises_with_a_trace(run: Any) -> None:
    assert set(states.PHASE_BY_STATE) == set(states.READ_ONLY_REASONS) == set(states.State)
    assert {state for state, _ in states.TRANSITIONS} | set(states.TRANSITIONS.values()) == set(states.State)
    run.open_writes()
    with pytest.raises(ImpossibleTransition, match=r"(?s)state writable leader; recent inputs:.*new leader: Persisted"):
        run.machine.step(200.0, object())
    with pytest.raises(ImpossibleTransition, match="only 3 writes were issued"):
        run.machine.step(200.0, Persisted(9))


# --- writing --------------------------------------------------------------------------------------------------------


def test_no_response_is_sent_before_its_entry_is_durable(run: Any) -> None:
    run.open_writes()
    first, second = run.submit(put("/app/a", 1)), run.submit(put("/app/a", 2))
    assert first not in run.replies and second not in run.replies
    with pytest.raises(KeyNotFound):
        raise run.replies[run.submit(Get("/app/a"))]
    run.sync(1)
    assert run.replies[first] == {"revision": 2, "succeeded": True} and second not in run.replies
    assert run.replies[run.submit(Get("/app/a"))]["value"] == 1
    run.sync()
    assert run.replies[second]["revision"] == 3
    assert run.replies[run.submit(Get("/app/a"))] == {
        "key": "/app/a",
        "value": 2,
        "revision": 3,
        "mod_revision": 3,
        "consistency": "linear",
    }


def test_one_sync_completes_many_writes(run: Any) -> None:
    run.open_writes()
    submitted = [run.submit(put(f"/app/{number}")) for number in range(50)]
    writes = run.pending
    run.pending = []
    run.disk.extend(write.data for write in writes)
    run.step(Persisted(writes[-1].number))
    assert [run.replies[request_number]["revision"] for request_number in submitted] == list(range(2, 52))


def test_comparisons_are_evaluated_in_log_order(run: Any) -> None:
    run.open_writes()
    first_put, second_put = (
        run.submit(put("/app/a", "one", mod_revision=0)),
        run.submit(put("/app/a", "two", mod_revision=0)),
    )
    run.sync()
    assert run.replies[first_put] == {"revision": 2, "succeeded": True}
    assert run.replies[second_put] == {"revision": 2, "succeeded": False}
    both = Transact(
        "",
        (Comparison("/app/a", 2),),
        (Operation("delete", "/app/a"), Operation("put", "/app/b", {"n": [1, None, "x", 1.5, True]})),
        (Operation("put", "/app/c"),),
    )
    assert run.execute(both) == {"revision": 3, "succeeded": True}
    assert [item["key"] for item in run.execute(List("/app/"))["items"]] == ["/app/b"]
    assert run.execute(both) == {"revision": 4, "succeeded": False}
    assert run.execute(Transact("", (), (Operation("delete", "/app/zz"),))) == {"revision": 4, "succeeded": True}


def test_a_request_id_is_applied_once_whenever_it_is_retried(run: Any, new_run: NewRun) -> None:
    run.open_writes()
    submitted = [run.submit(put("/app/a", "x", id="r-1")) for _ in range(3)]
    assert len(run.pending) == 1
    run.sync()
    assert [run.replies[request_number] for request_number in submitted] == [{"revision": 2, "succeeded": True}] * 3
    run.execute(put("/app/a", "y", id="r-2"))
    assert run.replies[run.submit(put("/app/a", "x", id="r-1"))] == {"revision": 2, "succeeded": True}
    again = new_run(run.disk)
    again.step()
    again.sync()
    response = again.execute(put("/app/a", "x", id="r-1"))
    assert response == {"revision": 2, "succeeded": True}, "a known request needs no enabled writes"
    assert again.execute(Get("/app/a"))["value"] == "y"


def test_invalid_writes_are_rejected_before_they_reach_the_log(run: Any) -> None:
    run.open_writes()
    cases: list[tuple[Any, type[CoveyError], str]] = [
        (put("app/a"), BadKey, "does not begin with a slash"),
        (put("/app//a"), BadKey, "empty segment"),
        (put("/app/"), BadKey, "empty segment"),
        (put("/"), BadKey, "empty segment"),
        (put("/app/" + "x" * 508), BadKey, "513 bytes"),
        (put("/app/" + "ü" * 254), BadKey, "513 bytes"),
        (put("/app/a\n"), BadKey, "non-printable"),
        (put("/app/\ud800"), BadKey, "not valid Unicode"),
        (put("/app/a", b"bytes"), BadArguments, "contains type bytes"),
        (put("/app/a", {1: 2}), BadArguments, "JSON keys must be strings"),
        (put("/app/a", float("nan")), BadArguments, "not valid JSON"),
        (put("/app/a", 1 << 70), BadArguments, "64 bits"),
        (put("/app/a", "x" * (1 << 20)), TooLarge, "at most 1048576"),
        (put("/app/a", id="x" * 513), BadArguments, "request id"),
        (Transact("", (), (Operation("put", "/app/a"), Operation("delete", "/app/a"))), BadArguments, "duplicate key"),
        (Transact("", (Comparison("x", 0),)), BadKey, "slash"),
        (
            Transact("", (), tuple(Operation("put", f"/app/{n}", "x" * (1 << 19)) for n in range(9))),
            TooLarge,
            "the transaction has",
        ),
        (Transact("", tuple(Comparison(f"/app/{n}", 0) for n in range(4097))), TooLarge, "4096"),
        (put("/cluster/servers", {"servers": [1, 2], "primary": 1}), Refused, "define-server"),
        (Transact("", (), (Operation("delete", "/cluster/servers"),)), Refused, "define-server"),
        (AppendSystem("i", 2, "", "s", b""), BadArguments, "needs a kind"),
        (AppendSystem("i", 2, "k", "s", b"", keep=-1), BadArguments, "keeps 0 to"),
        (AppendSystem("i", 2, "k" * 513, "s", b""), BadArguments, "kind"),
        (AppendSystem("i", 2, "k", "s", bytes((1 << 20) + 1)), TooLarge, "at most"),
        (Get("x"), BadKey, "did you mean '/app/x'"),
        (List("app"), BadKey, "to match all keys"),
        (Watch("/", -1, 0), UsageError, "invalid revision -1"),
        (object(), UsageError, "unsupported registry request object"),
    ]
    for request, expected, text in cases:
        response = run.replies[run.submit(request)]
        assert type(response) is expected and text in response.message + response.hint, (request, response)
        assert not run.pending
    deep: Any = []
    for _ in range(70):
        deep = [deep]
    assert "64 levels" in error_of(run, put("/app/a", deep)).message
    assert run.execute(put("/app/a", "x" * ((1 << 20) - 5)))["succeeded"]
    assert run.execute(put("/app/" + "x" * 507))["succeeded"]


def test_pending_writes_are_bounded_on_a_slow_disk(new_run: NewRun) -> None:
    run = new_run(settings=Settings(max_proposals=3)).open_writes()
    submitted = [run.submit(put(f"/app/{number}", id=f"r-{number}")) for number in range(5)]
    assert [type(run.replies.get(request_number)) for request_number in submitted] == [type(None)] * 3 + [
        Overloaded
    ] * 2
    retried = run.submit(put("/app/1", id="r-1"))
    run.sync()
    assert run.replies[retried] == run.replies[submitted[1]]
    run = new_run(settings=Settings(max_proposal_bytes=1000)).open_writes()
    run.submit(put("/app/a", "x" * 2000))
    assert type(run.replies[run.submit(put("/app/b"))]) is Overloaded


# --- system entries -------------------------------------------------------------------------------------------------


def test_system_entries_are_accepted_before_writes_open_and_fenced_by_the_epoch(run: Any, new_run: NewRun) -> None:
    run.step()
    run.sync(1)
    assert type(run.replies[run.submit(AppendSystem("a", 2, "v", "", b"1"))]) is ReadOnly
    run.sync()
    assert run.execute(AppendSystem("a", 2, "v", "", b"1", keep=2)) == {"index": 3, "epoch": 2}
    assert run.execute(AppendSystem("a", 2, "v", "", b"other", keep=2)) == {"index": 3, "epoch": 2}
    for number in (2, 3):
        run.execute(AppendSystem(f"a{number}", 2, "v", "", b"%d" % number, keep=2))
    stale = error_of(run, AppendSystem("b", 1, "v", "", b"x"))
    assert type(stale) is StaleEpoch and stale.details == {"epoch": 2}
    retained = run.execute(ListSystem("v"))
    assert retained == {
        "entries": [
            {"index": 4, "epoch": 2, "slot": "", "body": b"2"},
            {"index": 5, "epoch": 2, "slot": "", "body": b"3"},
        ],
        "epoch": 2,
        "more": False,
    }
    assert run.execute(ListSystem("v", since_index=4))["entries"] == retained["entries"][1:]
    part = queries._list_system(run.machine.store, ListSystem("v"), 2, max_bytes=1)
    assert part == {"entries": retained["entries"][:1], "epoch": 2, "more": True}
    assert run.execute(Status())["revision"] == 1, "system entries are no revisions"
    again = new_run(run.disk)
    again.step()
    again.sync()
    assert again.execute(ListSystem("v")) == retained | {"epoch": 3}
    assert again.execute(AppendSystem("a3", 2, "v", "", b"3")) == {"index": 5, "epoch": 2}, "a retry over a restart"
    assert type(error_of(again, AppendSystem("c", 2, "v", "", b"3"))) is StaleEpoch


def test_a_system_transaction_needs_only_a_primary(run: Any) -> None:
    rename = Transact("", (), (Operation("put", "/nodes/1", {"id": "new"}),), (), system=True)
    run.step()
    run.sync(1)
    assert type(run.replies[run.submit(rename)]) is ReadOnly
    run.sync()
    assert type(run.replies[run.submit(put("/nodes/1"))]) is ReadOnly
    assert run.execute(rename) == {"revision": 2, "succeeded": True}
    assert run.execute(Get("/nodes/1"))["value"] == {"id": "new"}


def test_a_system_entry_sent_as_a_message_is_acknowledged_once_durable(run: Any) -> None:
    liveness = Address("liveness", 1)
    run.step()
    run.sync(1)
    run.step(Received(liveness, AppendSystem("a", 2, "v", "s", b"1"), "why"))
    run.step(Received(liveness, ReadSystem("q", "v")))
    assert [(item.to, type(item.message).__name__) for item in run.sent] == [(liveness, "SystemRefused")] * 2
    assert run.sent[0].message.epoch == 0 and "phase 1" in run.sent[0].message.reason
    run.sync()
    run.sent.clear()
    run.step(Received(liveness, AppendSystem("a", 2, "v", "s", b"1"), "why"))
    run.step(Received(liveness, ReadSystem("q", "v")))
    assert [item.message for item in run.sent] == [messages.SystemRead("q", (), 2)]
    run.sync()
    assert run.sent[-1] == Send(liveness, messages.SystemAppended("a", 3, 2), "why")
    run.step(Received(liveness, ReadSystem("q", "v")))
    assert run.sent[-1].message == messages.SystemRead("q", (("s", 3, 2, b"1"),), 2)
    run.step(Received(liveness, AppendSystem("b", 1, "v", "s", b"1")))
    assert run.sent[-1].message == messages.SystemRefused("b", 2, run.sent[-1].message.reason)
    for _, message in enumerate(item.message for item in run.sent):
        decoded = msgspec.msgpack.decode(msgspec.msgpack.encode(message), type=messages.AnyMessage)
        assert decoded == message


def test_polling_nodes_get_a_response_and_later_changes(new_run: NewRun) -> None:
    run = new_run(settings=Settings(max_pollers=2, poller_expiry_seconds=5.0))
    run.step()
    for node in (4, 5, 6):
        run.step(Received(Address("registry", node), FindPrimary()))
    assert [item.message for item in run.sent] == [Leading(0, 0, "stale", False, 1)] * 3
    run.sent.clear()
    run.sync()
    announcement = Leading(2, 1, "reads", False, 2)
    assert [(item.to.node, item.message) for item in run.sent] == [(4, announcement), (5, announcement)]
    run.sent.clear()
    run.step(messages.PeerDown(4))
    run.now += 4.0
    run.step(Received(Address("registry", 7), FindPrimary()))
    run.now += 2.0
    run.sent.clear()
    run.step(messages.GroupFormed())
    run.sync()
    assert [(item.to.node, item.message.writable) for item in run.sent] == [(7, True)], "node 5 polled too long ago"


# --- watching -------------------------------------------------------------------------------------------------------


def events(batch: dict[str, Any]) -> list[tuple[int, str, Any]]:
    return [(item["revision"], item["key"], item["value"]) for item in batch["events"]]


def test_a_watch_returns_at_once_or_on_the_next_change(run: Any) -> None:
    run.open_writes()
    run.execute(put("/app/a", 1))
    at_once = run.replies[run.submit(Watch("/app/", 2, 30.0))]
    assert at_once == {
        "from": 2,
        "to": 2,
        "events": [{"type": "put", "key": "/app/a", "value": 1, "revision": 2}],
    }
    pending = run.submit(Watch("/app/b", 3, 30.0))
    run.execute(put("/app/a", 2))
    assert pending not in run.replies
    run.execute(
        Transact(
            "", (), (Operation("delete", "/app/a"), Operation("put", "/app/b", 4), Operation("put", "/app/b/c", 5))
        )
    )
    assert run.replies[pending] == {
        "from": 3,
        "to": 4,
        "events": [
            {"type": "put", "key": "/app/b", "value": 4, "revision": 4},
            {"type": "put", "key": "/app/b/c", "value": 5, "revision": 4},
        ],
    }
    assert run.replies[run.submit(Watch("/app/a", 4, 30.0))]["events"] == [
        {"type": "delete", "key": "/app/a", "value": None, "revision": 4}
    ]
    both = run.submit(Watch(("/app/x", "/app/y/"), 5, 30.0))
    run.execute(put("/app/y", 6))
    assert both not in run.replies
    run.execute(put("/app/y/z", 7))
    assert [event["key"] for event in run.replies[both]["events"]] == ["/app/y/z"]


def test_a_watch_that_times_out_returns_its_position(run: Any) -> None:
    run.open_writes()
    pending = run.submit(Watch("/none", 2, 30.0))
    assert run.machine.deadline == pytest.approx(run.now + 30.0)
    run.execute(put("/app/a"))
    run.now += 29.0
    run.step()
    assert pending not in run.replies
    run.now += 1.0
    run.step()
    assert run.replies[pending] == {"from": 2, "to": 2, "events": []}
    assert run.machine.deadline is None


def test_a_watch_can_start_at_the_current_or_a_future_revision(run: Any) -> None:
    run.open_writes()
    assert run.replies[run.submit(Watch("/", 0, 30.0))] == {"from": 2, "to": 1, "events": []}
    future = run.submit(Watch("/app/", 4, 30.0))
    for value in range(3):
        assert future not in run.replies
        run.execute(put("/app/a", value))
    assert events(run.replies[future]) == [(4, "/app/a", 2)]
    short = run.submit(Watch("/app/", 9, 1.0))
    run.now += 1.0
    run.step()
    assert run.replies[short] == {"from": 9, "to": 8, "events": []}


def test_a_watch_from_a_compacted_revision_names_the_oldest_available_one(new_run: NewRun) -> None:
    run = new_run(settings=Settings(max_history_revisions=3)).open_writes()
    for value in range(10):
        run.execute(put("/app/a", value))
    rejection = run.replies[run.submit(Watch("/app/", 8, 1.0))]
    assert type(rejection) is Compacted and rejection.details == {"compacted": 9, "revision": 11}
    assert len(run.replies[run.submit(Watch("/app/", 9, 1.0))]["events"]) == 3


def test_a_watcher_misses_no_change_when_one_sync_commits_many(new_run: NewRun) -> None:
    run = new_run(settings=Settings(max_history_revisions=2)).open_writes()
    pending = run.submit(Watch("/app/", 2, 30.0))
    for value in range(6):
        run.submit(put("/app/a", value))
    writes, run.pending = run.pending, []
    run.disk.extend(write.data for write in writes)
    run.step(Persisted(writes[-1].number))
    assert events(run.replies[pending]) == [(2, "/app/a", 0)]


def test_batches_are_bounded_and_contiguous(new_run: NewRun) -> None:
    run = new_run(settings=Settings(watch_batch_bytes=1000)).open_writes()
    for value in range(20):
        run.execute(put("/app/a", f"{value:0200d}"))
    revisions, start, batches = [], 2, 0
    while start <= 21:
        batch = run.replies[run.submit(Watch("/app/", start, 30.0))]
        assert batch["from"] == start
        revisions += [revision for revision, _, _ in events(batch)]
        start, batches = batch["to"] + 1, batches + 1
    assert revisions == list(range(2, 22)) and batches > 3


def test_watchers_are_bounded(new_run: NewRun) -> None:
    run = new_run(settings=Settings(max_watches=2)).open_writes()
    submitted = [run.submit(Watch("/app/", 2, 30.0)) for _ in range(3)]
    assert type(run.replies[submitted[2]]) is Overloaded
    run.execute(put("/app/a"))
    assert run.replies[submitted[0]] == run.replies[submitted[1]]
    for _ in range(300):
        run.submit(Watch("/app/", run.machine.store.revision + 1, 30.0))
        run.execute(put("/app/a"))


# --- snapshots ------------------------------------------------------------------------------------------------------


def test_a_snapshot_is_taken_once_the_log_has_grown_enough(new_run: NewRun) -> None:
    run = new_run(settings=Settings(snapshot_interval_bytes=3000)).open_writes()
    while not run.snapshots:
        run.execute(put("/app/a", "x" * 100))
    index = run.machine.store.index
    record = records.decode_single(run.snapshots[0], records.SNAPSHOT)
    assert record.index == index
    for _ in range(100):
        run.execute(put("/app/a", "x" * 100))
    assert len(run.snapshots) == 1, "one at a time"
    run.step(messages.SnapshotFailed(index, "no room"))
    assert len(run.snapshots) == 2
    run.step(messages.SnapshotWritten(run.machine.store.index))
    recovered = recover(Loaded(snapshot=records.decode_single(run.snapshots[1], records.SNAPSHOT)), Settings())
    assert recovered.store.to_image() == run.machine.store.to_image()
    assert recovered.last_digest == records.digest_of(run.disk[-1][0])


def test_the_status_describes_a_writable_registry(run: Any) -> None:
    run.open_writes()
    run.execute(put("/app/a"))
    status = run.execute(Status())
    assert status | {"state_hash": ""} == {
        "phase": "writes",
        "writable": True,
        "closed_because": None,
        "incarnation": [0, 2, 4],
        "epoch": 2,
        "revision": 2,
        "history_start": 1,
        "keys": 4,
        "format": 1,
        "state_hash": "",
        "primary": 1,
        "servers": [{"number": 1, "state": "primary", "voter": True, "incarnation": [0, 2, 4], "lag": 0}],
        "tolerates": 0,
        "damaged": [],
        "repaired": [],
    }
