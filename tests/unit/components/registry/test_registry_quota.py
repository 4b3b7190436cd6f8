"""The quota on one server's state machine: what it counts, what it refuses and what continues."""

from typing import Any

import pytest
from covey.bus.messages import Role
from covey.components.client.locks.queue import MAX_LOCK_VALUE_BYTES
from covey.components.interfaces import queue
from covey.components.interfaces.registry import Comparison, Operation
from covey.components.records.registry_keys import QUOTA_KEY
from covey.components.registry.messages import (
    Caller,
    DiskSpaceExhausted,
    Get,
    GrantLease,
    LeasedTransact,
    RenewLease,
    RevokeLease,
    Status,
    Transact,
)
from covey.components.registry.requests.quota import KEY_OVERHEAD_BYTES, LEASE_OVERHEAD_BYTES, estimate_size
from covey.components.registry.settings import GIB, Settings
from covey.components.registry.state.store import Store
from covey.errors import KeyNotFound, Overloaded, QuotaExceeded

USER, COMPONENT = Caller(1000, Role.OPERATOR, 1), Caller(0, Role.COMPONENT, 1)
VALUE = "x" * 1000


def put(key: str, value: object = VALUE, request_id: str = "") -> Transact:
    return Transact(request_id, then=(Operation("put", key, value),))


def size_of(driver: Any) -> int:
    return int(driver.execute(Status())["size_bytes"])


def leave_free(driver: Any, free_bytes: int) -> None:
    driver.execute(put(QUOTA_KEY, 1000))  # The key itself counts.
    driver.execute(put(QUOTA_KEY, size_of(driver) + free_bytes))


def is_refused(driver: Any, request: Any) -> bool:
    result = driver.execute(request)
    assert isinstance(result, QuotaExceeded) or result["succeeded"]
    return isinstance(result, QuotaExceeded)


@pytest.fixture
def overfull(driver: Any) -> Any:
    """A server that holds more than its quota, as after an upgrade."""
    driver.open_writes().execute(put("/app/a", request_id="first"))
    driver.execute(put("/app/b"))
    driver.execute(put(QUOTA_KEY, 100))
    return driver


def test_the_status_reports_refusals_only_while_a_writer_keeps_trying(driver: Any) -> None:
    def keeps_refusing() -> bool:
        return "keeps_refusing" in driver.execute(Status())

    leave_free(driver.open_writes(), 500)
    for pause, expected in [(0, False), (6, False), (0.5, False), (0.5, True), (4, True)]:
        driver.now += pause
        assert is_refused(driver, put("/app/a"))
        assert keeps_refusing() == expected
    driver.now += 6
    assert not keeps_refusing()


def test_the_size_counts_the_overhead_of_keys_and_leases(driver: Any) -> None:
    assert driver.open_writes().execute(Status())["quota_bytes"] == GIB
    empty = size_of(driver)
    driver.execute(put("/app/a", 1))
    assert size_of(driver) == empty + KEY_OVERHEAD_BYTES + len("/app/a") + 1
    driver.execute(Transact("", then=(Operation("delete", "/app/a"),)))
    lease = driver.execute(GrantLease("", 10, USER))["lease"]
    assert size_of(driver) == empty + LEASE_OVERHEAD_BYTES
    driver.execute(LeasedTransact("", then=(Operation("put", "/app/a", VALUE, lease),), caller=USER))
    assert estimate_size(Store.from_image(driver.machine.store.to_image())) == size_of(driver)
    driver.execute(RevokeLease("", lease, USER))
    assert size_of(driver) == empty


def test_jobs_take_no_room_from_users(driver: Any) -> None:
    leave_free(driver.open_writes(), 2000)
    size = size_of(driver)
    for name in "abcdd":
        driver.execute(put(queue.PREFIX + name))
    driver.execute(Transact("", then=(Operation("delete", queue.PREFIX + "a"),)))
    assert size_of(driver) == size
    assert not is_refused(driver, put("/app/a"))
    assert is_refused(driver, put("/app/b"))


def test_a_write_that_adds_data_is_refused_without_a_log_entry(overfull: Any) -> None:
    index = overfull.machine.raft.log.last_index
    error = overfull.execute(put("/app/c", None))
    assert isinstance(error, QuotaExceeded) and "covey registry quota" in error.hint
    assert error.details == {"size_bytes": size_of(overfull), "quota_bytes": 100}
    assert is_refused(overfull, put("/app/a", VALUE + "x"))
    assert is_refused(overfull, Transact("", (Comparison("/app/a", 0),), otherwise=put("/app/c").then))
    assert overfull.machine.raft.log.last_index == index and isinstance(overfull.execute(Get("/app/c")), KeyNotFound)


def test_writes_that_add_no_user_data_continue(overfull: Any) -> None:
    assert not is_refused(overfull, put("/app/a", VALUE.upper()))
    assert not is_refused(overfull, Transact("", then=(*put("/app/c").then, Operation("delete", "/app/b"))))
    assert not is_refused(overfull, Transact("", then=(Operation("delete", "/app/a"),)))
    assert not is_refused(overfull, put("/nodes/2"))
    lease = overfull.execute(GrantLease("", 10, USER))["lease"]
    assert overfull.execute(RenewLease(lease, USER))["ttl"] == 10


def test_the_retry_of_an_applied_write_gets_its_result(overfull: Any) -> None:
    overfull.execute(Transact("", then=(Operation("delete", "/app/a"),)))
    assert overfull.execute(put("/app/a", request_id="first")) == {"revision": 2, "succeeded": True}


@pytest.mark.parametrize("caller", [USER, COMPONENT])
def test_locks_continue_but_cannot_be_used_to_store_data(overfull: Any, caller: Caller) -> None:
    lease = overfull.execute(GrantLease("", 10, caller))["lease"]

    def attach(key: str, value: object = 1) -> LeasedTransact:
        return LeasedTransact("", then=(Operation("put", key, value, lease),), caller=caller)

    assert is_refused(overfull, attach("/app/c")) and is_refused(overfull, attach("/app/locks/a/b"))
    assert is_refused(overfull, attach(f"/app/locks/a/{lease}", "x" * MAX_LOCK_VALUE_BYTES))
    assert not is_refused(overfull, attach(f"/app/locks/a/{lease}"))
    assert is_refused(overfull, attach(f"/app/locks/b/{lease}")) == (caller is USER)


def test_components_get_leases_after_users_have_reached_the_limit(make_driver: Any) -> None:
    driver = make_driver(settings=Settings(max_leases=1)).open_writes()
    driver.execute(GrantLease("", 10, USER))
    assert isinstance(driver.execute(GrantLease("", 10, USER)), Overloaded)
    assert driver.execute(GrantLease("", 10, COMPONENT))["ttl"] == 10


@pytest.mark.parametrize("alone", [True, False])
def test_uncommitted_writes_count(driver: Any, alone: bool) -> None:
    leave_free(driver.open_writes(), 3000)
    requests = [driver.submit(put(f"/app/{number}"), alone) for number in range(4)]
    driver.step()
    driver.sync()
    assert [isinstance(driver.replies[request], QuotaExceeded) for request in requests] == [False, False, True, True]
    assert not is_refused(driver, put("/app/small", 1))


def test_a_discarded_write_no_longer_counts(driver: Any) -> None:
    leave_free(driver.open_writes(), 2000)
    driver.submit(put("/app/a"))
    driver.pending.clear()
    driver.step(DiskSpaceExhausted("full"))
    driver.step()
    driver.sync()
    assert not is_refused(driver, put("/app/b"))


def test_a_replica_beyond_its_quota_opens_whole(overfull: Any, make_driver: Any) -> None:
    restarted = make_driver(overfull.disk).open_writes()
    assert restarted.execute(Get("/app/b"))["value"] == VALUE and size_of(restarted) == size_of(overfull)
    assert is_refused(restarted, put("/app/c"))
