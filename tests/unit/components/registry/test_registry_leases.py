"""Leases on one server's state machine: expiry, owners, limits, restarts, backups and recovery."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import msgspec
import pytest
from covey import errors
from covey.bus.messages import Role
from covey.components.registry.admin import backup, generation
from covey.components.registry.messages import (
    Backup,
    Caller,
    DiskSpaceExhausted,
    Get,
    GrantLease,
    LeasedTransact,
    ListLeases,
    Operation,
    RenewLease,
    RevokeLease,
    ShowLease,
    Transact,
)
from covey.components.registry.settings import MAX_KEYS_PER_LEASE, Settings
from covey.components.registry.state.store import Store

OWNER = Caller(1000, Role.OPERATOR, 1)
TAKEN_AT = "2026-01-01T00:00:00Z"


def grant(run: Any, ttl: float = 10.0, caller: Caller = OWNER) -> str:
    return str(run.execute(GrantLease("", ttl, caller))["lease"])


def attach(lease: str, *keys: str, caller: Caller = OWNER) -> LeasedTransact:
    return LeasedTransact("", (), tuple(Operation("put", key, 1, lease) for key in keys), caller=caller)


def wait(run: Any, seconds: float) -> None:
    run.now += seconds
    run.step()
    run.sync()


def exists(run: Any, key: str) -> bool:
    return isinstance(run.execute(Get(key)), dict)


def test_a_lease_lasts_its_ttl_from_the_last_renewal(run: Any) -> None:
    lease = grant(run.open_writes())
    run.execute(attach(lease, "/app/a"))
    wait(run, 9)
    assert run.execute(ShowLease(lease))["remaining"] == 1
    assert run.execute(RenewLease(lease, OWNER)) == {"lease": lease, "ttl": 10}
    wait(run, 9.75)
    assert exists(run, "/app/a") and run.machine.deadline == run.now + 0.25
    wait(run, 0.25)
    assert not exists(run, "/app/a") and run.machine.deadline is None


def test_a_lease_cannot_be_renewed_while_its_expiry_is_uncommitted(run: Any) -> None:
    lease = grant(run.open_writes())
    run.now += 10
    run.step()
    assert run.pending and isinstance(run.replies[run.submit(RenewLease(lease, OWNER))], errors.LeaseNotFound)


def test_an_expiry_that_found_the_disk_full_is_repeated(run: Any) -> None:
    run.execute(attach(grant(run.open_writes()), "/app/a"))
    run.now += 10
    run.step()
    run.pending.clear()
    run.step(DiskSpaceExhausted("full"))
    assert exists(run, "/app/a")
    wait(run, 2)
    assert not exists(run, "/app/a")


def test_a_put_moves_a_key_to_another_lease_or_makes_it_permanent(run: Any) -> None:
    short, long = grant(run.open_writes()), grant(run, 100)
    run.execute(attach(short, "/app/moved", "/app/permanent", "/app/left"))
    run.execute(attach(long, "/app/moved"))
    run.execute(Transact("", (), (Operation("put", "/app/permanent", 2),)))
    wait(run, 10)
    assert [exists(run, f"/app/{name}") for name in ("moved", "permanent", "left")] == [True, True, False]


def test_a_put_after_a_revocation_writes_nothing(run: Any) -> None:
    lease = grant(run.open_writes())
    run.submit(RevokeLease("", lease, OWNER))
    both = (Operation("put", "/app/a", 1), Operation("put", "/app/b", 1, lease))
    assert isinstance(run.execute(LeasedTransact("", (), both, caller=OWNER)), errors.LeaseNotFound)
    assert not exists(run, "/app/a")


def test_retries_are_applied_once(run: Any) -> None:
    granted = run.open_writes().execute(GrantLease("g", 10, OWNER))
    assert run.execute(GrantLease("g", 10, OWNER)) == granted and len(run.execute(ListLeases())) == 1
    revoked = run.execute(RevokeLease("r", granted["lease"], OWNER))
    assert run.execute(RevokeLease("r", granted["lease"], OWNER)) == revoked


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
    run: Any, owner: Caller, caller: Caller, allowed: bool
) -> None:
    lease = grant(run.open_writes(), caller=owner)
    for request in (RenewLease(lease, caller), attach(lease, "/app/a", caller=caller), RevokeLease("", lease, caller)):
        assert isinstance(run.execute(request), dict if allowed else errors.Denied)


def test_lease_limits_are_enforced(new_run: Any) -> None:
    run = new_run(settings=Settings(max_leases=1)).open_writes()
    lease = grant(run)
    assert isinstance(run.execute(GrantLease("", 10, OWNER)), errors.Overloaded)
    run.execute(attach(lease, *(f"/app/{number}" for number in range(MAX_KEYS_PER_LEASE))))
    assert isinstance(run.execute(attach(lease, "/app/more")), errors.TooLarge)
    assert run.execute(attach(lease, "/app/0"))["succeeded"]


def test_a_restart_gives_a_lease_its_full_ttl(run: Any, new_run: Any) -> None:
    lease = grant(run.open_writes())
    run.execute(attach(lease, "/app/a"))
    wait(run, 9)
    again = new_run(run.disk).open_writes()
    assert again.machine.store.state_hash == run.machine.store.state_hash
    wait(again, 9.75)
    assert exists(again, "/app/a")
    wait(again, 0.25)
    assert not exists(again, "/app/a")


def test_only_a_grant_changes_the_format(run: Any, tmp_path: Path) -> None:
    size = len(run.open_writes().disk)
    for request in (RevokeLease("", "0" * 16, OWNER), attach("0" * 16, "/app/a"), RenewLease("0" * 16, OWNER)):
        assert isinstance(run.execute(request), errors.LeaseNotFound)
    assert len(run.disk) == size
    backup.write(tmp_path / "before", run.execute(Backup()), TAKEN_AT)
    run.execute(RevokeLease("", grant(run), OWNER))
    backup.write(tmp_path / "after", run.execute(Backup()), TAKEN_AT)
    assert [(tmp_path / name).read_bytes().split()[1] for name in ("before", "after")] == [b"1", b"2"]
    with pytest.raises(ValueError, match="state hash"):  # A release that ignores the new fields would fail in this way.
        Store.from_image(msgspec.structs.replace(run.machine.store.to_image(), format=1))


def test_a_restore_keeps_leases_and_never_repeats_a_token_or_an_id(run: Any, new_run: Any, tmp_path: Path) -> None:
    kept = grant(run.open_writes())
    run.execute(attach(kept, "/app/a"))
    backup.write(tmp_path / "b", run.execute(Backup()), TAKEN_AT)
    lost = grant(run)
    lost_token = run.execute(attach(lost, "/app/b"))["revision"]
    loaded = backup.read(tmp_path / "b")
    replica = generation.next_generation(loaded.store, loaded.last_digest, 1, now=0)
    restored = new_run([[replica.hard_state, replica.snapshot]]).open_writes()
    assert restored.execute(ShowLease(kept))["keys"] == ["/app/a"]
    fresh = grant(restored, 100)
    assert fresh > lost and restored.execute(attach(fresh, "/app/b"))["revision"] > lost_token
    assert isinstance(restored.execute(RenewLease(lost, OWNER)), errors.LeaseNotFound)
    wait(restored, 10)
    assert not exists(restored, "/app/a")
