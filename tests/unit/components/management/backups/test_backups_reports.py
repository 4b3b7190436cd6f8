"""The reports from which doctor judges a schedule."""

from unittest.mock import AsyncMock, Mock

import pytest
from covey.bus.messages import Role
from covey.components.management.backups import service
from covey.components.management.backups.interface import NodeReport
from covey.errors import Timeout


async def test_a_node_counts_its_own_backups_while_calls_time_out(monkeypatch: pytest.MonkeyPatch) -> None:
    context = AsyncMock()
    context.refresh.return_value = Mock(node=1, nodes={1: {"name": "a"}, 2: {"name": "b"}}, servers=[1])
    context.bus.registry.ls.return_value = [Mock(key="often", value_as=lambda _: Mock(every=60.0))]
    monkeypatch.setattr(service, "call_backups", Mock(return_value=Mock(report=AsyncMock(side_effect=Timeout("late")))))
    backups = service.BackupService(context)
    monkeypatch.setattr(backups, "report", AsyncMock(return_value=NodeReport(1, "a", age_seconds=5.0)))
    findings = await backups.findings(Mock(role=Role.OPERATOR))
    assert [finding.code for finding in findings] == ["doctor.backup_single_copy"]
