"""The check of the settings' limits does not wait long for the registry."""

import asyncio

from covey.components.management.diagnostics.doctor import settings_limits


async def test_a_registry_that_does_not_answer_in_time_gives_a_warning(monkeypatch) -> None:
    monkeypatch.setattr(settings_limits, "READ_TIMEOUT_SECONDS", 0)
    monkeypatch.setattr(settings_limits, "read_stored", lambda *_: asyncio.Future())
    [finding] = await settings_limits.check_settings_limits(bus=None)
    assert (finding.code, finding.severity) == ("doctor.limit", "warning")
    assert "could not be checked" in finding.message
