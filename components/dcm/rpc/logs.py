"""RPC methods for `covey log audit` and `covey log show`. Files are streamed and responses are bounded."""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from ....bus.messages import Role
from ....bus.rpc.service import verb
from ....config.expressions.predicate import FieldType, compile_predicate
from ....errors import BadArguments, CoveyError
from ..node.state import LocalNode
from ..storage.audit_log import AuditLog
from ..storage.node_log import LEVELS, read

FIELDS: Mapping[str, FieldType] = {
    "at": FieldType("time"),
    "who": FieldType("text"),
    "uid": FieldType("number"),
    "what": FieldType("text"),
    "outcome": FieldType("text"),
}
"""Fields available to audit log filters."""

LINE_FIELDS: Mapping[str, FieldType] = {
    "at": FieldType("time"),
    "level": FieldType("text", choices=LEVELS),
    **{name: FieldType("text") for name in ("component", "message", "logger", "cause")},
}
"""Fields available to node log filters."""

MOST_LINES = 1000
"""Maximum lines per response, which keeps it well below the message size limit."""


class LogHandlers:
    """Serves a node's logs. Requires the operator role, because they show every user's actions."""

    def __init__(self, home: LocalNode) -> None:
        self._home = home

    @verb(Role.OPERATOR)
    async def log_audit(self, *, select: str = "", last: int = 100) -> dict[str, Any]:
        """Return the `last` (1 to 1,000) audit `entries` that match `select`, oldest first, and hash chain `breaks`.

        An entry is `{at, who, uid, what, outcome, with?}`; a break is `{file, line, reason}`.
        """
        _check_last(last)
        return await asyncio.to_thread(_read, self._home.audit_log, select, last)

    @verb(Role.OPERATOR)
    async def log_show(
        self, *, select: str = "", level: str = "debug", last: int = 100, after: str = ""
    ) -> dict[str, Any]:
        """Return the `last` log `lines` at `level` or above that match `select`.

        A line is `{at, component, level, message, logger, cause?, trace?}`. Pass the cursor `next` as `after` to get
        the lines that follow.
        """
        return await asyncio.to_thread(log_lines, self._home.layout.node_log, select, level, last, after)


def log_lines(path: Path, select: str = "", level: str = "debug", last: int = 100, after: str = "") -> dict[str, Any]:
    """Like `log_show`, but read the file directly, so no daemon is needed."""
    _check_last(last)
    if level not in LEVELS:
        raise BadArguments(f"unknown level {level!r}", f"levels: {', '.join(LEVELS)}")
    levels = LEVELS[LEVELS.index(level) :]
    holds = compile_predicate(select, LINE_FIELDS) if select else None
    try:
        return read(path, lambda line: line["level"] in levels and (holds is None or holds(line)), last, after)
    except OSError as why:
        raise CoveyError(f"{path} cannot be read: {why.strerror}", "check the node's disk") from None


def _check_last(last: int) -> None:
    if not 1 <= last <= MOST_LINES:
        raise BadArguments(f"last={last} is out of range (1 to {MOST_LINES})", "narrow the result with a filter")


def _read(log: AuditLog, select: str, last: int) -> dict[str, Any]:
    wanted = compile_predicate(select, FIELDS) if select else None
    found: deque[dict[str, Any]] = deque(maxlen=last)
    try:
        for entry in log.entries():
            if wanted is None or wanted(entry):
                found.append({name: value for name, value in entry.items() if name != "previous"})
        breaks = [{"file": one.path.name, "line": one.line, "reason": one.reason} for one in log.verify()]
    except OSError as why:
        raise CoveyError(f"the audit log cannot be read: {why.strerror}", "check the node's disk") from None
    return {"entries": list(found), "breaks": breaks}
