"""Runs the commands that change networks, subnets and addresses."""

from __future__ import annotations

from typing import Any

from ..core.session import Render, Session, run_query

CHANGE_TIMEOUT_SECONDS = 30.0
"""The nodes may try the new routes twice before the change is written."""


def run_change(method: str, render: Render, /, **arguments: Any) -> int:
    """Call a method of the DCM, and print its result and its warnings about unconfirmed routes."""

    async def request(session: Session) -> Any:
        result = await session.call("dcm", method, **arguments)
        session.warnings += result.pop("warnings", ())
        return result

    return run_query(request, render, timeout=CHANGE_TIMEOUT_SECONDS)
