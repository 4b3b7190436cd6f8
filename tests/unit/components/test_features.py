"""The gate for mixed versions judges nodes by their features, whether they are online or not."""

from types import SimpleNamespace
from typing import Any
from unittest.mock import AsyncMock, Mock

import pytest
from covey.components.client import features
from covey.errors import Refused, Timeout

SILENT = Timeout("no response")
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
    ("node", "for_core", "for_plugin"),
    [
        pytest.param({"response": []}, OLDER, "", id="without the plugin"),
        pytest.param({"response": [], "failover": "found"}, OLDER, OLDER, id="without the feature"),
        pytest.param({"response": [], "failover": "blocked"}, OLDER, "", id="with the plugin blocked"),
        pytest.param({"response": ["new"], "failover": "running"}, "", "", id="upgraded"),
        pytest.param({"advertised": ["new"]}, "", "", id="offline"),
        pytest.param({"response": SILENT, "advertised": ["new"]}, "", "", id="silent"),
        pytest.param({}, UNKNOWN, UNKNOWN, id="never online"),
        pytest.param({"response": [], "failover": "found", "advertised": ["new"]}, OLDER, OLDER, id="downgraded"),
    ],
)
async def test_a_node_is_judged_by_what_it_supports(monkeypatch, node, for_core, for_plugin) -> None:
    assert await judge(monkeypatch, "new", **node) == for_core
    assert await judge(monkeypatch, "new", component="failover", **node) == for_plugin


async def test_the_evidence_of_the_caller_takes_precedence(monkeypatch: pytest.MonkeyPatch) -> None:
    assert await judge(monkeypatch, "new", ["new"], known={"db": False}) == OLDER
    assert await judge(monkeypatch, "new", known={"db": True}) == ""
