"""The node log and the audit log, as `covey log` reads them. Invalid lines are skipped or reported as breaks."""

import logging
import tempfile
from collections.abc import Iterator
from pathlib import Path

from covey.bus import codec
from covey.components.dcm.storage.audit_log import AuditLog
from covey.components.dcm.storage.node_log import LogFile
from covey.components.management.diagnostics.support import handlers as logs
from fuzz.harness import released_state_files

SELECT = 'at > "2000-01-01T00:00:00Z"'


def seeds() -> Iterator[bytes]:
    yield from released_state_files("audit.log")
    with tempfile.TemporaryDirectory() as directory:
        path = Path(directory) / "node.log"
        handler = LogFile(path, "dcm")
        for level, error in ((logging.INFO, None), (logging.ERROR, (OSError, OSError("é"), None))):
            record = logging.LogRecord("covey.bus", level, "", 0, "a\nb", None, error)
            record.created = 1e9
            handler.emit(record)
        handler.close()
        yield path.read_bytes()


def parse(data: bytes, directory: Path) -> bool:
    path = directory / "log"
    path.write_bytes(data)
    lines = logs.read_log_lines(path, SELECT)
    audit = logs._read_audit_log(AuditLog(path), SELECT, 100)
    # One line that no response can carry would hide all the others.
    try:
        codec.encode_item([lines, audit])
    except Exception as error:
        raise AssertionError("the lines cannot be sent") from error
    return bool(lines.lines or audit.entries)
