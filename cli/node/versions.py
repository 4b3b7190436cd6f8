"""The versions of covey that the nodes are running."""

from __future__ import annotations

import asyncio
from typing import Any

from ...errors import CoveyError, NoVerb
from ..core.session import Session

TIMEOUT_SECONDS = 1.0

EARLIER_RELEASE = "before 0.3.0"
"""Stands for both releases that have no method `dcm.version`."""


async def add_versions(session: Session, nodes: list[dict[str, Any]]) -> list[dict[str, Any]]:
    """Return the nodes with a `version`, which is None for one that does not respond. Warn if the versions differ."""
    timeout = min(TIMEOUT_SECONDS, session.remaining_seconds / 2)

    async def version_of(node: dict[str, Any]) -> str | None:
        number = None if node["number"] == session.bus.node.number else node["number"]
        if node["state"] == "offline" and number is not None:
            return None
        try:
            return str(await session.call_with_timeout("dcm", "version", timeout, node=number))
        except NoVerb:
            return EARLIER_RELEASE
        except CoveyError:
            return None

    versions = await asyncio.gather(*map(version_of, nodes))
    if len(known := sorted({version for version in versions if version})) > 1:
        session.warnings.append(f"the nodes run different versions of covey: {', '.join(known)}")
    return [node | {"version": version} for node, version in zip(nodes, versions, strict=True)]
