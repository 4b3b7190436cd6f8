"""Which locks a node may adopt."""

from unittest.mock import AsyncMock, Mock

import covey
import msgspec
import pytest
from covey.components.management.failover.component.shared_state import takers
from covey.components.records.guard_files import StartSummary

BOOT = covey.read_host_boot_id()
HOLDER = covey.LockHolder("failover.web", 7, "n1", "n1", 1, "0000000000000007", 0)


@pytest.fixture
def taker(tmp_path) -> takers.Taker:
    context = Mock(local=Mock(state_dir=tmp_path, definition_id="mine"))
    context.bus.lease.return_value = AsyncMock(id=HOLDER.lease)
    return takers.Taker(context)


@pytest.mark.parametrize(
    ("definition_id", "boot_id", "has_taken"),
    [("mine", BOOT, True), ("mine", "earlier", False), ("other", BOOT, False)],
)
async def test_only_the_signature_counts_if_there_is_one(taker, monkeypatch, definition_id, boot_id, has_taken):
    entry = Mock(value={"definition_id": definition_id, "boot_id": boot_id})
    monkeypatch.setattr(takers, "call_registry", Mock(return_value=Mock(get=AsyncMock(return_value=entry))))
    assert await taker.has_taken("web", HOLDER, has_run=True) == has_taken


@pytest.mark.parametrize(
    ("recorded_boot", "has_run", "has_taken"),
    [(BOOT, False, True), ("earlier", False, False), (None, False, False), (None, True, True)],
)
async def test_an_unsigned_lock_needs_the_guards_evidence(
    taker, tmp_path, monkeypatch, recorded_boot, has_run, has_taken
):
    registry = Mock(get=AsyncMock(side_effect=covey.KeyNotFound("no such key")))
    monkeypatch.setattr(takers, "call_registry", Mock(return_value=registry))
    if recorded_boot:
        (tmp_path / "failover").mkdir()
        (tmp_path / "failover" / "web.started").write_bytes(msgspec.json.encode(StartSummary(recorded_boot)))
    assert await taker.has_taken("web", HOLDER, has_run=has_run) == has_taken


async def test_a_signed_lease_is_revoked_if_the_lock_is_not_taken(taker):
    with pytest.raises(covey.LockBusy):
        async with taker.signed_lease("web", 10):
            raise covey.LockBusy("another node was faster")
    taker._bus.lease.return_value.release.assert_awaited_once()
