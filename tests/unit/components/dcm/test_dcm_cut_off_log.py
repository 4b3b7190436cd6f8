"""A node that is cut off keeps asking for its definition, and must not fill its log meanwhile."""

import logging
from unittest.mock import AsyncMock, Mock

import pytest
from covey.components.dcm.node import cluster_queries
from covey.errors import CoveyError, Unreachable


async def test_silent_endpoints_are_returned_but_not_logged(
    monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level(logging.INFO)
    monkeypatch.setattr(cluster_queries, "_call_verdict", AsyncMock(side_effect=Unreachable("no response")))
    problems: dict[str, CoveyError] = {}
    assert await cluster_queries.query_definition_status(Mock(), ["a:1", "b:1"], "c1", Mock(), problems) is None
    assert list(problems) == ["a:1", "b:1"]
    assert caplog.messages == []
