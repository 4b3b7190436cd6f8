"""The gate for mixed versions judges the nodes of each release, whether they are online or not."""

from __future__ import annotations

from types import SimpleNamespace
from typing import Any
from unittest.mock import AsyncMock, Mock

import pytest
from covey.components.client import features
from covey.errors import NoVerb, Refused, Timeout

RELEASE_0_3 = ["controllers", "resources", "quota", "webhooks", "backups"]
NO_METHOD, SILENT = NoVerb("no such method"), Timeout("no response")
OLDER, UNKNOWN = "db runs an older release", "the release of db is unknown"


async def judge(
    monkeypatch: pytest.MonkeyPatch,
    feature: str,
    response: Any = None,
    failover: str = "",
    advertised: list[str] | None = None,
    **options: Any,
) -> str:
    """Return why a node is refused, or "". It is offline without a `response`, and `failover` is its plugin's state."""
    dcm = Mock(
        local=AsyncMock(return_value=Mock(nodes={2: {"number": 2, "name": "db", "definition_id": "d"}})),
        node_show=AsyncMock(return_value=Mock(other_cluster="")),
        features=AsyncMock(side_effect=[response]),
        plugins=AsyncMock(return_value=[SimpleNamespace(name="failover", state=failover)] if failover else []),
    )
    status = Mock(view=Mock(members=[] if response is None else [Mock(number=2)]))
    entries = [] if advertised is None else [Mock(value={"definition_id": "d", "features": advertised})]
    monkeypatch.setattr(features, "call_dcm", Mock(return_value=dcm))
    monkeypatch.setattr(features, "call_liveness", lambda _: Mock(status=AsyncMock(return_value=status)))
    monkeypatch.setattr(features, "read_prefix", AsyncMock(return_value=entries))
    try:
        await features.require_feature(Mock(), feature, "it", **options)
    except Refused as error:
        return error.message.removeprefix("it needs all nodes upgraded, and ")
    return ""


@pytest.mark.parametrize(
    ("node", "for_backups", "for_failover"),
    [
        pytest.param({"response": NO_METHOD}, OLDER, "", id="0.1.0 has no failover"),
        pytest.param({"response": NO_METHOD, "failover": "found"}, OLDER, OLDER, id="0.2.0"),
        pytest.param({"response": NO_METHOD, "failover": "blocked"}, OLDER, "", id="0.2.0 with failover blocked"),
        pytest.param({"response": RELEASE_0_3, "failover": "running"}, "", "", id="0.3.0"),
        pytest.param({"advertised": RELEASE_0_3}, "", "", id="0.3.0 offline"),
        pytest.param({"response": SILENT, "advertised": RELEASE_0_3}, "", "", id="0.3.0 silent"),
        pytest.param({}, UNKNOWN, UNKNOWN, id="offline since before 0.3.0"),
        pytest.param(
            {"response": NO_METHOD, "failover": "found", "advertised": RELEASE_0_3}, OLDER, OLDER, id="downgraded"
        ),
    ],
)
async def test_each_release_is_judged_by_what_it_supports(
    monkeypatch: pytest.MonkeyPatch, node: dict[str, Any], for_backups: str, for_failover: str
) -> None:
    assert await judge(monkeypatch, "backups", **node) == for_backups
    assert await judge(monkeypatch, "failover.2", component="failover", **node) == for_failover


async def test_the_evidence_of_the_caller_takes_precedence(monkeypatch: pytest.MonkeyPatch) -> None:
    assert await judge(monkeypatch, "failover.2", RELEASE_0_3, known={"db": False}) == OLDER
    assert await judge(monkeypatch, "failover.2", known={"db": True}) == ""
