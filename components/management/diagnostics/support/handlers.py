"""RPC methods for `covey log` and `covey support-bundle`. Files are streamed and responses are bounded."""

import asyncio
from collections import deque
from collections.abc import Mapping
from pathlib import Path
from typing import Any

import msgspec
from covey.bus.messages import Role
from covey.bus.rpc.services.service import verb
from covey.bus.text.trace_ids import short_trace_id
from covey.components.dcm.node.state import LocalNode
from covey.components.dcm.storage.audit_log import AuditLog
from covey.components.dcm.storage.node_log import LEVELS, read_log
from covey.components.interfaces.plugins import AuditEntries, AuditEntry, BrokenLink, LogLines, SupportReport
from covey.config.expressions.predicate import FieldType, compile_predicate
from covey.errors import BadArguments, CoveyError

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

    @verb(Role.OPERATOR, read_only=True)
    async def log_audit(self, *, select: str = "", last: int = 100) -> AuditEntries:
        """Return the `last` (1 to 1,000) audit `entries` that match `select`, oldest first, and hash chain `breaks`."""
        _check_last(last)
        return await asyncio.to_thread(_read_audit_log, self._local_node.audit_log, select, last)

    @verb(Role.OPERATOR, read_only=True)
    async def log_show(self, *, select: str = "", level: str = "debug", last: int = 100, after: str = "") -> LogLines:
        """Return the `last` log `lines` at `level` or above that match `select`.

        Pass the cursor `next` as `after` to get the lines that follow.
        """
        return await asyncio.to_thread(read_log_lines, self._local_node.layout.node_log, select, level, last, after)

    @verb(Role.ADMIN, read_only=True)
    async def support_report(self, *, output: bool = False) -> SupportReport:
        """Return this node's `files` for `covey support-bundle` without secrets, and why others are `missing`.

        With `output`, exception messages and the text of plugins and programs are kept.
        """
        from .node_report import read_node
        from .redactor import Redactor

        local_node, redactor = self._local_node, Redactor(output)
        redactor.allow(node.name for node in local_node.nodes.values())
        config = local_node.settings.config
        report = await asyncio.to_thread(read_node, local_node.layout.state_dir, config.file, config, redactor)
        return SupportReport(report.files, report.missing)


def read_log_lines(path: Path, select: str = "", level: str = "debug", last: int = 100, after: str = "") -> LogLines:
    """Like `log_show`, but read the file directly, so no daemon is needed."""
    _check_last(last)
    if level not in LEVELS:
        raise BadArguments(f"unknown level {level!r}", f"levels: {', '.join(LEVELS)}")
    levels = LEVELS[LEVELS.index(level) :]
    matches = compile_predicate(select, LINE_FIELDS) if select else None

    def is_wanted(line: Mapping[str, Any]) -> bool:
        return line["level"] in levels and (matches is None or bool(matches(_with_typed_cause(line, select))))

    try:
        lines = read_log(path, is_wanted, last, after)
    except OSError as error:
        raise CoveyError(f"{path} cannot be read: {error.strerror}", "check the node's disk") from None
    return msgspec.convert(lines, LogLines)


def _with_typed_cause(line: Mapping[str, Any], select: str) -> Mapping[str, Any]:
    """Return a line with its trace id in the short form if a filter has that as a string, so that both forms match."""
    short_id = short_trace_id(line.get("cause", ""))
    is_typed = f'"{short_id}"' in select or f"'{short_id}'" in select
    return {**line, "cause": short_id} if short_id and is_typed else line


def _check_last(last: int) -> None:
    if not 1 <= last <= MAX_LINES:
        raise BadArguments(f"last={last} is out of range (1 to {MAX_LINES})", "narrow the result with a filter")


def _read_audit_log(log: AuditLog, select: str, last: int) -> AuditEntries:
    matches = compile_predicate(select, AUDIT_FIELDS) if select else None
    try:
        entries = deque((entry for entry in log.entries() if matches is None or matches(entry)), maxlen=last)
        breaks = [BrokenLink(each.path.name, each.line, each.reason) for each in log.verify()]
    except OSError as error:
        raise CoveyError(f"the audit log cannot be read: {error.strerror}", "check the node's disk") from None
    return AuditEntries([_to_audit_entry(entry) for entry in entries], breaks)


def _to_audit_entry(entry: dict[str, Any]) -> AuditEntry:
    """Convert a line of the file. Its field `previous` only links the hash chain, which `breaks` reports on."""
    uid = entry.get("uid")
    return AuditEntry(
        at=entry["at"],
        who=entry["who"],
        uid=None if uid is None else int(uid),  # An edited line may have a boolean, which no caller could decode.
        what=entry["what"],
        outcome=entry["outcome"],
        details=entry.get("with", msgspec.UNSET),
    )
