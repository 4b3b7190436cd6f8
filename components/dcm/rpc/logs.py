"""RPC methods for `covey log` and `covey support-bundle`. Files are streamed and responses are bounded."""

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
from ..storage.node_log import LEVELS, read_log

AUDIT_FIELDS: Mapping[str, FieldType] = {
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

MAX_LINES = 1000
"""Maximum lines per response, which keeps it well below the message size limit."""


class LogHandlers:
    """Serves a node's logs. Requires the operator role, because they show every user's actions."""

    def __init__(self, local_node: LocalNode) -> None:
        self._local_node = local_node

    @verb(Role.OPERATOR)
    async def log_audit(self, *, select: str = "", last: int = 100) -> dict[str, Any]:
        """Return the `last` (1 to 1,000) audit `entries` that match `select`, oldest first, and hash chain `breaks`.

        An entry is `{at, who, uid, what, outcome, with?}`; a break is `{file, line, reason}`.
        """
        _check_last(last)
        return await asyncio.to_thread(_read_audit_log, self._local_node.audit_log, select, last)

    @verb(Role.OPERATOR)
    async def log_show(
        self, *, select: str = "", level: str = "debug", last: int = 100, after: str = ""
    ) -> dict[str, Any]:
        """Return the `last` log `lines` at `level` or above that match `select`.

        A line is `{at, component, level, message, logger, cause?, trace?}`. Pass the cursor `next` as `after` to get
        the lines that follow.
        """
        return await asyncio.to_thread(read_log_lines, self._local_node.layout.node_log, select, level, last, after)

    @verb(Role.ADMIN)
    async def support_report(self, *, output: bool = False) -> dict[str, Any]:
        """Return this node's `files` for `covey support-bundle` without secrets, and why others are `missing`.

        With `output`, exception messages and the text of plugins and programs are kept.
        """
        from ..support.node_report import read_node
        from ..support.redactor import Redactor

        local_node, redactor = self._local_node, Redactor(output)
        redactor.allow(node.name for node in local_node.nodes.values())
        config = local_node.config
        report = await asyncio.to_thread(read_node, local_node.layout.state_dir, config.file, config, redactor)
        return {"files": report.files, "missing": report.missing}


def read_log_lines(
    path: Path, select: str = "", level: str = "debug", last: int = 100, after: str = ""
) -> dict[str, Any]:
    """Like `log_show`, but read the file directly, so no daemon is needed."""
    _check_last(last)
    if level not in LEVELS:
        raise BadArguments(f"unknown level {level!r}", f"levels: {', '.join(LEVELS)}")
    levels = LEVELS[LEVELS.index(level) :]
    matches = compile_predicate(select, LINE_FIELDS) if select else None
    try:
        return read_log(path, lambda line: line["level"] in levels and (matches is None or matches(line)), last, after)
    except OSError as error:
        raise CoveyError(f"{path} cannot be read: {error.strerror}", "check the node's disk") from None


def _check_last(last: int) -> None:
    if not 1 <= last <= MAX_LINES:
        raise BadArguments(f"last={last} is out of range (1 to {MAX_LINES})", "narrow the result with a filter")


def _read_audit_log(log: AuditLog, select: str, last: int) -> dict[str, Any]:
    matches = compile_predicate(select, AUDIT_FIELDS) if select else None
    entries: deque[dict[str, Any]] = deque(maxlen=last)
    try:
        for entry in log.entries():
            if matches is None or matches(entry):
                # The field `previous` only links the hash chain, whose state is reported as `breaks`.
                entries.append({name: value for name, value in entry.items() if name != "previous"})
        breaks = [
            {"file": chain_break.path.name, "line": chain_break.line, "reason": chain_break.reason}
            for chain_break in log.verify()
        ]
    except OSError as error:
        raise CoveyError(f"the audit log cannot be read: {error.strerror}", "check the node's disk") from None
    return {"entries": list(entries), "breaks": breaks}
