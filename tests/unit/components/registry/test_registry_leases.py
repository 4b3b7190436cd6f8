"""Leases on one server's state machine: expiry, owners, limits, restarts, backups and recovery."""

from pathlib import Path
from typing import Any

import msgspec
import pytest
from covey import errors
from covey.bus.messages import Role
from covey.components.interfaces.registry import Operation
from covey.components.registry.admin import backup, generation
from covey.components.registry.messages import (
    Backup,
    Caller,
    DiskSpaceExhausted,
    Get,
    GrantLease,
    LeasedTransact,
    ListLeases,
    RenewLease,
    RevokeLease,
    ShowLease,
    Transact,
)
from covey.components.registry.settings import MAX_KEYS_PER_LEASE, Settings
from covey.components.registry.state.store import Store

OWNER = Caller(1000, Role.OPERATOR, 1)
TAKEN_AT = "2026-01-01T00:00:00Z"


def grant(driver: Any, ttl: float = 10.0, caller: Caller = OWNER) -> str:
    return str(driver.execute(GrantLease("", ttl, caller))["lease"])


def attach(lease: str, *keys: str, caller: Caller = OWNER) -> LeasedTransact:
    return LeasedTransact("", (), tuple(Operation("put", key, 1, lease) for key in keys), caller=caller)


def wait(driver: Any, seconds: float) -> None:
    driver.now += seconds
    driver.step()
    driver.sync()


def exists(driver: Any, key: str) -> bool:
    return isinstance(driver.execute(Get(key)), dict)


def test_a_lease_lasts_its_ttl_from_the_last_renewal(driver: Any) -> None:
    lease = grant(driver.open_writes())
    driver.execute(attach(lease, "/app/a"))
    wait(driver, 9)
    assert driver.execute(ShowLease(lease))["remaining"] == 1
    assert driver.execute(RenewLease(lease, OWNER)) == {"lease": lease, "ttl": 10}
    wait(driver, 9.75)
    assert exists(driver, "/app/a") and driver.machine.deadline == driver.now + 0.25
    wait(driver, 0.25)
    assert not exists(driver, "/app/a") and driver.machine.deadline is None


def test_a_lease_cannot_be_renewed_while_its_expiry_is_uncommitted(driver: Any) -> None:
    lease = grant(driver.open_writes())
    driver.now += 10
    driver.step()
    assert driver.pending and isinstance(driver.replies[driver.submit(RenewLease(lease, OWNER))], errors.LeaseNotFound)


def test_an_expiry_that_found_the_disk_full_is_repeated(driver: Any) -> None:
    driver.execute(attach(grant(driver.open_writes()), "/app/a"))
    driver.now += 10
    driver.step()
    driver.pending.clear()
    driver.step(DiskSpaceExhausted("full"))
    assert exists(driver, "/app/a")
    wait(driver, 2)
    assert not exists(driver, "/app/a")


def test_a_put_moves_a_key_to_another_lease_or_makes_it_permanent(driver: Any) -> None:
    short, long = grant(driver.open_writes()), grant(driver, 100)
    driver.execute(attach(short, "/app/moved", "/app/permanent", "/app/left"))
    driver.execute(attach(long, "/app/moved"))
    driver.execute(Transact("", (), (Operation("put", "/app/permanent", 2),)))
    wait(driver, 10)
    assert [exists(driver, f"/app/{name}") for name in ("moved", "permanent", "left")] == [True, True, False]


def test_a_put_after_a_revocation_writes_nothing(driver: Any) -> None:
    lease = grant(driver.open_writes())
    driver.submit(RevokeLease("", lease, OWNER))
    both = (Operation("put", "/app/a", 1), Operation("put", "/app/b", 1, lease))
    assert isinstance(driver.execute(LeasedTransact("", (), both, caller=OWNER)), errors.LeaseNotFound)
    assert not exists(driver, "/app/a")


def test_retries_are_applied_once(driver: Any) -> None:
    granted = driver.open_writes().execute(GrantLease("g", 10, OWNER))
    assert driver.execute(GrantLease("g", 10, OWNER)) == granted and len(driver.execute(ListLeases())) == 1
    revoked = driver.execute(RevokeLease("r", granted["lease"], OWNER))
    assert driver.execute(RevokeLease("r", granted["lease"], OWNER)) == revoked


@pytest.mark.parametrize(
    ("owner", "caller", "allowed"),
    [
        (OWNER, Caller(1000, Role.OPERATOR, 2), True),
        (OWNER, Caller(1001, Role.OPERATOR, 1), False),
        (OWNER, Caller(0, Role.ADMIN, 1), True),
        (Caller(-1, Role.OPERATOR, 1), Caller(-1, Role.OPERATOR, 1), False),
        (Caller(0, Role.COMPONENT, 1), Caller(0, Role.ADMIN, 1), False),
    ],
)
def test_only_the_owner_and_administrators_may_use_a_lease(
    driver: Any, owner: Caller, caller: Caller, allowed: bool
) -> None:
    lease = grant(driver.open_writes(), caller=owner)
    for request in (RenewLease(lease, caller), attach(lease, "/app/a", caller=caller), RevokeLease("", lease, caller)):
        assert isinstance(driver.execute(request), dict if allowed else errors.Denied)


def test_lease_limits_are_enforced(make_driver: Any) -> None:
    driver = make_driver(settings=Settings(max_leases=1)).open_writes()
    lease = grant(driver)
    assert isinstance(driver.execute(GrantLease("", 10, OWNER)), errors.Overloaded)
    driver.execute(attach(lease, *(f"/app/{number}" for number in range(MAX_KEYS_PER_LEASE))))
    assert isinstance(driver.execute(attach(lease, "/app/more")), errors.TooLarge)
    assert driver.execute(attach(lease, "/app/0"))["succeeded"]


def test_a_restart_gives_a_lease_its_full_ttl(driver: Any, make_driver: Any) -> None:
    lease = grant(driver.open_writes())
    driver.execute(attach(lease, "/app/a"))
    wait(driver, 9)
    restarted = make_driver(driver.disk).open_writes()
    assert restarted.machine.store.state_hash == driver.machine.store.state_hash
    wait(restarted, 9.75)
    assert exists(restarted, "/app/a")
    wait(restarted, 0.25)
    assert not exists(restarted, "/app/a")


def test_a_request_for_a_future_lease_writes_no_entry(driver: Any) -> None:
    size = len(driver.open_writes().disk)
    for request in (RevokeLease("", "f" * 16, OWNER), attach("f" * 16, "/app/a")):
        assert isinstance(driver.execute(request), errors.LeaseNotFound)
    assert len(driver.disk) == size


def test_only_a_grant_changes_the_format(driver: Any, tmp_path: Path) -> None:
    driver.open_writes()
    for request in (RevokeLease("", "0" * 16, OWNER), attach("0" * 16, "/app/a"), RenewLease("0" * 16, OWNER)):
        assert isinstance(driver.execute(request), errors.LeaseNotFound)
    backup.write(tmp_path / "before", driver.execute(Backup()), TAKEN_AT)
    driver.execute(RevokeLease("", grant(driver), OWNER))
    backup.write(tmp_path / "after", driver.execute(Backup()), TAKEN_AT)
    assert [(tmp_path / name).read_bytes().split()[1] for name in ("before", "after")] == [b"1", b"2"]
    with pytest.raises(ValueError, match="state hash"):
        Store.from_image(msgspec.structs.replace(driver.machine.store.to_image(), format=1))


def test_a_restore_keeps_leases_and_never_repeats_a_token_or_an_id(
    driver: Any, make_driver: Any, tmp_path: Path
) -> None:
    backed_up = grant(driver.open_writes())
    driver.execute(attach(backed_up, "/app/a"))
    backup.write(tmp_path / "b", driver.execute(Backup()), TAKEN_AT)
    lost = grant(driver)
    lost_token = driver.execute(attach(lost, "/app/b"))["revision"]
    loaded = backup.read(tmp_path / "b")
    replica = generation.next_generation(loaded.store, loaded.last_digest, 1, now=0)
    restored = make_driver([[replica.hard_state, replica.snapshot]]).open_writes()
    assert restored.execute(ShowLease(backed_up))["keys"] == ["/app/a"]
    fresh = grant(restored, 100)
    assert fresh > lost and restored.execute(attach(fresh, "/app/b"))["revision"] > lost_token
    assert isinstance(restored.execute(RenewLease(lost, OWNER)), errors.LeaseNotFound)
    wait(restored, 10)
    assert not exists(restored, "/app/a")
