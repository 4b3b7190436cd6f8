"""A single server's state machine in scripted steps: phases, responses, retries, watches and limits."""

from collections.abc import Callable
from random import Random
from typing import Any

import msgspec
import pytest
from covey.bus.machine import Address, ImpossibleTransition, Persist, Persisted, Publish, Received, Send
from covey.components.interfaces.registry import Comparison, Operation
from covey.components.registry import messages
from covey.components.registry.machine import RegistryMachine
from covey.components.registry.messages import (
    AppendSystem,
    FindPrimary,
    GenerationSeen,
    Get,
    Leading,
    List,
    ListSystem,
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
from support.registry.results import to_plain

MakeDriver = Callable[..., Any]


def put(key: str, value: Any = 1, id: str = "", mod_revision: int | None = None) -> Transact:
    compare = () if mod_revision is None else (Comparison(key, mod_revision),)
    return Transact(id, compare, (Operation("put", key, value),))


def error_of(driver: Any, request: Any) -> CoveyError:
    response = driver.execute(request)
    assert isinstance(response, CoveyError), response
    return response


# --- phases ---------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("synced", [0, 1, 2])
def test_a_replica_of_an_obsolete_generation_stays_offline_despite_writes_in_flight(driver: Any, synced: int) -> None:
    driver.step()
    for number in range(synced):
        driver.sync(number + 1)
    driver.step(GenerationSeen(60))
    assert driver.machine.phase == "offline" and not driver.machine.leading.primary
    driver.sync()
    driver.now += 100
    driver.step()
    assert driver.machine.phase == "offline", "it must not elect itself again"
    assert "is at generation 60" in driver.machine.damaged[0].reason


def test_a_start_persists_a_new_term_and_commits_its_first_entry(driver: Any) -> None:
    assert driver.machine.deadline == 0.0
    (campaign_writes,) = [effect for effect in driver.step() if isinstance(effect, Persist)]
    hard_state = records.decode_single(campaign_writes.data[0], records.HARD_STATE)
    assert (hard_state.term, records.decode_vote(hard_state)) == (2, 1)
    driver.sync(1)
    (term_started,) = driver.pending
    entry = entries.decode(records.decode(term_started.data[0], 0, records.digest_of(driver.disk[0][0])))
    assert entry == entries.Entry(2, 2, 0, entries.TermStarted(1))
    assert driver.machine.phase == "stale" and driver.machine.leading == Leading(0, 0, "stale", False, 1)
    driver.sync()
    assert driver.machine.phase == "reads" and driver.machine.leading == Leading(2, 1, "reads", False, 2)
    assert driver.published[-2] == Publish("registry.leading", Leading(2, 1, "reads", False, 2))
    assert driver.published[-1] == Publish(
        "registry.phase", {"phase": "reads", "writable": False, "epoch": 2, "primary": 1}
    )


def test_only_stale_reads_are_served_before_the_first_commit(driver: Any) -> None:
    driver.step()
    driver.sync(1)
    stale = driver.replies[driver.submit(Get("/cluster/servers", "stale"))]
    assert stale["consistency"] == "stale" and stale["revision"] == 1
    assert driver.replies[driver.submit(List("/", "stale"))]["consistency"] == "stale"
    for request in (Get("/cluster/servers"), List("/"), Watch("/", 1, 1.0), ListSystem("k")):
        rejection = driver.replies[driver.submit(request)]
        assert type(rejection) is NoQuorum and "phase 1 is incomplete" in rejection.message
    rejection = driver.replies[driver.submit(put("/app/a"))]
    assert type(rejection) is ReadOnly and "phase 1 is incomplete" in rejection.message
    driver.sync()
    assert driver.execute(Get("/cluster/servers"))["consistency"] == "linear"


def test_writes_open_only_with_the_group_and_a_durable_entry(driver: Any) -> None:
    driver.step()
    driver.sync()
    rejection = error_of(driver, put("/app/a"))
    assert type(rejection) is ReadOnly and "the group sys.registry is not formed yet" in rejection.message
    assert driver.execute(Status())["closed_because"] == rejection.message.removeprefix("writes are closed: ")
    driver.step(messages.GroupFormed())
    assert driver.machine.phase == "reads"
    rejection = driver.replies[driver.submit(put("/app/a"))]
    assert type(rejection) is ReadOnly and "not committed yet" in rejection.message
    driver.sync()
    assert driver.machine.phase == "writes" and driver.machine.leading == Leading(2, 1, "writes", True, 3)
    assert driver.execute(put("/app/a")) == {"revision": 2, "succeeded": True}
    driver.step(messages.GroupFormed())
    assert not driver.pending, "a repeated report of the group writes nothing"


def test_a_group_that_forms_early_is_remembered(driver: Any) -> None:
    driver.step()
    driver.step(messages.GroupFormed())
    assert driver.machine.phase == "stale"
    driver.sync()
    driver.sync()
    assert driver.machine.phase == "writes"


def test_every_start_begins_a_new_epoch_with_writes_disabled(driver: Any, make_driver: MakeDriver) -> None:
    driver.open_writes()
    driver.execute(put("/app/a"))
    restarted = make_driver(driver.disk)
    restarted.step()
    restarted.sync()
    assert restarted.machine.leading == Leading(3, 1, "reads", False, 5)
    assert type(error_of(restarted, put("/app/b"))) is ReadOnly
    status = restarted.execute(Status())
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
    status = to_plain(reply.result)
    assert (status["phase"], status["primary"]) == ("offline", None)
    assert status["servers"] == [
        {"number": 1, "state": "damaged", "voter": True, "incarnation": None, "lag": None},
    ]
    assert (status["incarnation"], status["revision"]) == (None, None)
    assert status["damaged"] == [{"path": "/x/log-1", "position": 77, "reason": "the checksum does not fit"}]
    assert "damaged: /x/log-1 at byte 77" in status["closed_because"]
    machine.step(1.0, messages.GroupFormed())
    (rejection,) = machine.step(1.0, Received(Address("groups"), AppendSystem("i", 0, "k", "s", b"")))
    assert isinstance(rejection, Send) and isinstance(rejection.message, messages.SystemRefused)
    (announcement,) = machine.step(1.0, Received(Address("registry", 2), FindPrimary()))
    assert isinstance(announcement, Send) and announcement.message == Leading(0, 0, "offline", False)
    machine.check_invariants()


def test_every_state_has_transitions_and_an_unknown_input_raises_with_a_trace(driver: Any) -> None:
    assert set(states.PHASE_BY_STATE) == set(states.READ_ONLY_REASONS) == set(states.State)
    assert {state for state, _ in states.TRANSITIONS} | set(states.TRANSITIONS.values()) == set(states.State)
    driver.open_writes()
    with pytest.raises(ImpossibleTransition, match=r"(?s)state writable leader; recent inputs:.*new leader: Persisted"):
        driver.machine.step(200.0, object())
    with pytest.raises(ImpossibleTransition, match="only 3 writes were issued"):
        driver.machine.step(200.0, Persisted(9))


# --- writing --------------------------------------------------------------------------------------------------------


def test_no_response_is_sent_before_its_entry_is_durable(driver: Any) -> None:
    driver.open_writes()
    first, second = driver.submit(put("/app/a", 1)), driver.submit(put("/app/a", 2))
    assert first not in driver.replies and second not in driver.replies
    with pytest.raises(KeyNotFound):
        raise driver.replies[driver.submit(Get("/app/a"))]
    driver.sync(1)
    assert driver.replies[first] == {"revision": 2, "succeeded": True} and second not in driver.replies
    assert driver.replies[driver.submit(Get("/app/a"))]["value"] == 1
    driver.sync()
    assert driver.replies[second]["revision"] == 3
    assert driver.replies[driver.submit(Get("/app/a"))] == {
        "key": "/app/a",
        "value": 2,
        "revision": 3,
        "mod_revision": 3,
        "consistency": "linear",
    }


def test_one_sync_completes_many_writes(driver: Any) -> None:
    driver.open_writes()
    submitted = [driver.submit(put(f"/app/{number}")) for number in range(50)]
    writes = driver.pending
    driver.pending = []
    driver.disk.extend(write.data for write in writes)
    driver.step(Persisted(writes[-1].number))
    assert [driver.replies[request_number]["revision"] for request_number in submitted] == list(range(2, 52))


def test_comparisons_are_evaluated_in_log_order(driver: Any) -> None:
    driver.open_writes()
    first_put, second_put = (
        driver.submit(put("/app/a", "one", mod_revision=0)),
        driver.submit(put("/app/a", "two", mod_revision=0)),
    )
    driver.sync()
    assert driver.replies[first_put] == {"revision": 2, "succeeded": True}
    assert driver.replies[second_put] == {"revision": 2, "succeeded": False}
    both = Transact(
        "",
        (Comparison("/app/a", 2),),
        (Operation("delete", "/app/a"), Operation("put", "/app/b", {"n": [1, None, "x", 1.5, True]})),
        (Operation("put", "/app/c"),),
    )
    assert driver.execute(both) == {"revision": 3, "succeeded": True}
    assert [item["key"] for item in driver.execute(List("/app/"))["items"]] == ["/app/b"]
    assert driver.execute(both) == {"revision": 4, "succeeded": False}
    assert driver.execute(Transact("", (), (Operation("delete", "/app/zz"),))) == {"revision": 4, "succeeded": True}


def test_a_request_id_is_applied_once_whenever_it_is_retried(driver: Any, make_driver: MakeDriver) -> None:
    driver.open_writes()
    submitted = [driver.submit(put("/app/a", "x", id="r-1")) for _ in range(3)]
    assert len(driver.pending) == 1
    driver.sync()
    assert [driver.replies[request_number] for request_number in submitted] == [{"revision": 2, "succeeded": True}] * 3
    driver.execute(put("/app/a", "y", id="r-2"))
    assert driver.replies[driver.submit(put("/app/a", "x", id="r-1"))] == {"revision": 2, "succeeded": True}
    restarted = make_driver(driver.disk)
    restarted.step()
    restarted.sync()
    response = restarted.execute(put("/app/a", "x", id="r-1"))
    assert response == {"revision": 2, "succeeded": True}, "a known request needs no enabled writes"
    assert restarted.execute(Get("/app/a"))["value"] == "y"


def test_invalid_writes_are_rejected_before_they_reach_the_log(driver: Any) -> None:
    driver.open_writes()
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
        (put("/app/a", {True: 2}), BadArguments, "an object key of type bool"),
        (put("/app/a", {1: 2, "1": 3}), BadArguments, "both stored as '1'"),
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
        response = driver.replies[driver.submit(request)]
        assert type(response) is expected and text in response.message + response.hint, (request, response)
        assert not driver.pending
    deep: Any = []
    for _ in range(70):
        deep = [deep]
    assert "64 levels" in error_of(driver, put("/app/a", deep)).message
    assert driver.execute(put("/app/a", "x" * ((1 << 20) - 5)))["succeeded"]
    assert driver.execute(put("/app/" + "x" * 507))["succeeded"]


def test_pending_writes_are_bounded_on_a_slow_disk(make_driver: MakeDriver) -> None:
    driver = make_driver(settings=Settings(max_proposals=3)).open_writes()
    submitted = [driver.submit(put(f"/app/{number}", id=f"r-{number}")) for number in range(5)]
    assert [type(driver.replies.get(request_number)) for request_number in submitted] == [type(None)] * 3 + [
        Overloaded
    ] * 2
    retried = driver.submit(put("/app/1", id="r-1"))
    driver.sync()
    assert driver.replies[retried] == driver.replies[submitted[1]]
    driver = make_driver(settings=Settings(max_proposal_bytes=1000)).open_writes()
    driver.submit(put("/app/a", "x" * 2000))
    assert type(driver.replies[driver.submit(put("/app/b"))]) is Overloaded


# --- system entries -------------------------------------------------------------------------------------------------


def test_system_entries_are_accepted_before_writes_open_and_fenced_by_the_epoch(
    driver: Any, make_driver: MakeDriver
) -> None:
    driver.step()
    driver.sync(1)
    assert type(driver.replies[driver.submit(AppendSystem("a", 2, "v", "", b"1"))]) is ReadOnly
    driver.sync()
    assert driver.execute(AppendSystem("a", 2, "v", "", b"1", keep=2)) == {"index": 3, "epoch": 2}
    assert driver.execute(AppendSystem("a", 2, "v", "", b"other", keep=2)) == {"index": 3, "epoch": 2}
    for number in (2, 3):
        driver.execute(AppendSystem(f"a{number}", 2, "v", "", b"%d" % number, keep=2))
    stale = error_of(driver, AppendSystem("b", 1, "v", "", b"x"))
    assert type(stale) is StaleEpoch and stale.details == {"epoch": 2}
    retained = driver.execute(ListSystem("v"))
    assert retained == {
        "entries": [
            {"index": 4, "epoch": 2, "slot": "", "body": b"2"},
            {"index": 5, "epoch": 2, "slot": "", "body": b"3"},
        ],
        "epoch": 2,
        "more": False,
    }
    assert driver.execute(ListSystem("v", since_index=4))["entries"] == retained["entries"][1:]
    part = queries._list_system(driver.machine.store, ListSystem("v"), 2, max_bytes=1, count_row=lambda size: None)
    assert to_plain(part) == {"entries": retained["entries"][:1], "epoch": 2, "more": True}
    assert driver.execute(Status())["revision"] == 1, "system entries create no revisions"
    restarted = make_driver(driver.disk)
    restarted.step()
    restarted.sync()
    assert restarted.execute(ListSystem("v")) == retained | {"epoch": 3}
    assert restarted.execute(AppendSystem("a3", 2, "v", "", b"3")) == {"index": 5, "epoch": 2}, (
        "a retry after a restart"
    )
    assert type(error_of(restarted, AppendSystem("c", 2, "v", "", b"3"))) is StaleEpoch


def test_a_system_transaction_needs_only_a_primary(driver: Any) -> None:
    rename = Transact("", (), (Operation("put", "/nodes/1", {"id": "new"}),), (), system=True)
    driver.step()
    driver.sync(1)
    assert type(driver.replies[driver.submit(rename)]) is ReadOnly
    driver.sync()
    assert type(driver.replies[driver.submit(put("/nodes/1"))]) is ReadOnly
    assert driver.execute(rename) == {"revision": 2, "succeeded": True}
    assert driver.execute(Get("/nodes/1"))["value"] == {"id": "new"}


def test_a_system_entry_sent_as_a_message_is_acknowledged_once_durable(driver: Any) -> None:
    liveness = Address("liveness", 1)
    driver.step()
    driver.sync(1)
    driver.step(Received(liveness, AppendSystem("a", 2, "v", "s", b"1"), "trace-1"))
    driver.step(Received(liveness, ReadSystem("q", "v")))
    assert [(item.to, type(item.message).__name__) for item in driver.sent] == [(liveness, "SystemRefused")] * 2
    assert driver.sent[0].message.epoch == 0 and "phase 1" in driver.sent[0].message.reason
    driver.sync()
    driver.sent.clear()
    driver.step(Received(liveness, AppendSystem("a", 2, "v", "s", b"1"), "trace-1"))
    driver.step(Received(liveness, ReadSystem("q", "v")))
    assert [item.message for item in driver.sent] == [messages.SystemRead("q", (), 2)]
    driver.sync()
    assert driver.sent[-1] == Send(liveness, messages.SystemAppended("a", 3, 2), "trace-1")
    driver.step(Received(liveness, ReadSystem("q", "v")))
    assert driver.sent[-1].message == messages.SystemRead("q", (("s", 3, 2, b"1"),), 2)
    driver.step(Received(liveness, AppendSystem("b", 1, "v", "s", b"1")))
    assert driver.sent[-1].message == messages.SystemRefused("b", 2, driver.sent[-1].message.reason)
    for _, message in enumerate(item.message for item in driver.sent):
        decoded = msgspec.msgpack.decode(msgspec.msgpack.encode(message), type=messages.AnyMessage)
        assert decoded == message


def test_polling_nodes_get_a_response_and_later_changes(make_driver: MakeDriver) -> None:
    driver = make_driver(settings=Settings(max_pollers=2, poller_expiry_seconds=5.0))
    driver.step()
    for node in (4, 5, 6):
        driver.step(Received(Address("registry", node), FindPrimary()))
    assert [item.message for item in driver.sent] == [Leading(0, 0, "stale", False, 1)] * 3
    driver.sent.clear()
    driver.sync()
    announcement = Leading(2, 1, "reads", False, 2)
    assert [(item.to.node, item.message) for item in driver.sent] == [(4, announcement), (5, announcement)]
    driver.sent.clear()
    driver.step(messages.PeerDown(4))
    driver.now += 4.0
    driver.step(Received(Address("registry", 7), FindPrimary()))
    driver.now += 2.0
    driver.sent.clear()
    driver.step(messages.GroupFormed())
    driver.sync()
    assert [(item.to.node, item.message.writable) for item in driver.sent] == [(7, True)], "node 5 polled too long ago"


# --- watching -------------------------------------------------------------------------------------------------------


def events(batch: dict[str, Any]) -> list[tuple[int, str, Any]]:
    return [(item["revision"], item["key"], item["value"]) for item in batch["events"]]


def test_a_watch_returns_at_once_or_on_the_next_change(driver: Any) -> None:
    driver.open_writes()
    driver.execute(put("/app/a", 1))
    at_once = driver.replies[driver.submit(Watch("/app/", 2, 30.0))]
    assert at_once == {
        "from": 2,
        "to": 2,
        "events": [{"type": "put", "key": "/app/a", "value": 1, "revision": 2}],
    }
    pending = driver.submit(Watch("/app/b", 3, 30.0))
    driver.execute(put("/app/a", 2))
    assert pending not in driver.replies
    driver.execute(
        Transact(
            "", (), (Operation("delete", "/app/a"), Operation("put", "/app/b", 4), Operation("put", "/app/b/c", 5))
        )
    )
    assert driver.replies[pending] == {
        "from": 3,
        "to": 4,
        "events": [
            {"type": "put", "key": "/app/b", "value": 4, "revision": 4},
            {"type": "put", "key": "/app/b/c", "value": 5, "revision": 4},
        ],
    }
    assert driver.replies[driver.submit(Watch("/app/a", 4, 30.0))]["events"] == [
        {"type": "delete", "key": "/app/a", "value": None, "revision": 4}
    ]
    both = driver.submit(Watch(("/app/x", "/app/y/"), 5, 30.0))
    driver.execute(put("/app/y", 6))
    assert both not in driver.replies
    driver.execute(put("/app/y/z", 7))
    assert [event["key"] for event in driver.replies[both]["events"]] == ["/app/y/z"]


def test_a_watch_that_times_out_returns_its_position(driver: Any) -> None:
    driver.open_writes()
    pending = driver.submit(Watch("/none", 2, 30.0))
    assert driver.machine.deadline == pytest.approx(driver.now + 30.0)
    driver.execute(put("/app/a"))
    driver.now += 29.0
    driver.step()
    assert pending not in driver.replies
    driver.now += 1.0
    driver.step()
    assert driver.replies[pending] == {"from": 2, "to": 2, "events": []}
    assert driver.machine.deadline is None


def test_a_watch_can_start_at_the_current_or_a_future_revision(driver: Any) -> None:
    driver.open_writes()
    assert driver.replies[driver.submit(Watch("/", 0, 30.0))] == {"from": 2, "to": 1, "events": []}
    future = driver.submit(Watch("/app/", 4, 30.0))
    for value in range(3):
        assert future not in driver.replies
        driver.execute(put("/app/a", value))
    assert events(driver.replies[future]) == [(4, "/app/a", 2)]
    short = driver.submit(Watch("/app/", 9, 1.0))
    driver.now += 1.0
    driver.step()
    assert driver.replies[short] == {"from": 9, "to": 8, "events": []}


def test_a_watch_from_a_compacted_revision_names_the_oldest_available_one(make_driver: MakeDriver) -> None:
    driver = make_driver(settings=Settings(max_history_revisions=3)).open_writes()
    for value in range(10):
        driver.execute(put("/app/a", value))
    rejection = driver.replies[driver.submit(Watch("/app/", 8, 1.0))]
    assert type(rejection) is Compacted and rejection.details == {"compacted": 9, "revision": 11}
    assert len(driver.replies[driver.submit(Watch("/app/", 9, 1.0))]["events"]) == 3


def test_a_watcher_misses_no_change_when_one_sync_commits_many(make_driver: MakeDriver) -> None:
    driver = make_driver(settings=Settings(max_history_revisions=2)).open_writes()
    pending = driver.submit(Watch("/app/", 2, 30.0))
    for value in range(6):
        driver.submit(put("/app/a", value))
    writes, driver.pending = driver.pending, []
    driver.disk.extend(write.data for write in writes)
    driver.step(Persisted(writes[-1].number))
    assert events(driver.replies[pending]) == [(2, "/app/a", 0)]


def test_batches_are_bounded_and_contiguous(make_driver: MakeDriver) -> None:
    driver = make_driver(settings=Settings(watch_batch_bytes=1000)).open_writes()
    for value in range(20):
        driver.execute(put("/app/a", f"{value:0200d}"))
    revisions, start, batches = [], 2, 0
    while start <= 21:
        batch = driver.replies[driver.submit(Watch("/app/", start, 30.0))]
        assert batch["from"] == start
        revisions += [revision for revision, _, _ in events(batch)]
        start, batches = batch["to"] + 1, batches + 1
    assert revisions == list(range(2, 22)) and batches > 3


def test_watchers_are_bounded(make_driver: MakeDriver) -> None:
    driver = make_driver(settings=Settings(max_watches=2)).open_writes()
    submitted = [driver.submit(Watch("/app/", 2, 30.0)) for _ in range(3)]
    assert type(driver.replies[submitted[2]]) is Overloaded
    driver.execute(put("/app/a"))
    assert driver.replies[submitted[0]] == driver.replies[submitted[1]]
    for _ in range(300):
        driver.submit(Watch("/app/", driver.machine.store.revision + 1, 30.0))
        driver.execute(put("/app/a"))


# --- snapshots ------------------------------------------------------------------------------------------------------


def test_a_snapshot_is_taken_once_the_log_has_grown_enough(make_driver: MakeDriver) -> None:
    driver = make_driver(settings=Settings(snapshot_interval_bytes=3000)).open_writes()
    while not driver.snapshots:
        driver.execute(put("/app/a", "x" * 100))
    index = driver.machine.store.index
    record = records.decode_single(driver.snapshots[0], records.SNAPSHOT)
    assert record.index == index
    for _ in range(100):
        driver.execute(put("/app/a", "x" * 100))
    assert len(driver.snapshots) == 1, "one at a time"
    driver.step(messages.SnapshotFailed(index, "no space"))
    assert len(driver.snapshots) == 2
    driver.step(messages.SnapshotWritten(driver.machine.store.index))
    recovered = recover(Loaded(snapshot=records.decode_single(driver.snapshots[1], records.SNAPSHOT)), Settings())
    assert recovered.store.to_image() == driver.machine.store.to_image()
    assert recovered.last_digest == records.digest_of(driver.disk[-1][0])


def test_the_status_describes_a_writable_registry(driver: Any) -> None:
    driver.open_writes()
    driver.execute(put("/app/a"))
    status = driver.execute(Status())
    assert status | {"state_hash": ""} == {
        "engine": "embedded",
        "phase": "writes",
        "writable": True,
        "closed_because": None,
        "incarnation": [0, 2, 4],
        "epoch": 2,
        "revision": 2,
        "history_start": 1,
        "keys": 4,
        "leases": 0,
        "watches": 0,
        "size_bytes": 1352,
        "quota_bytes": 2**30,
        "format": 1,
        "state_hash": "",
        "primary": 1,
        "servers": [{"number": 1, "state": "primary", "voter": True, "incarnation": [0, 2, 4], "lag": 0}],
        "tolerates": 0,
        "damaged": [],
        "repaired": [],
    }
