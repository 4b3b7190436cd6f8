"""Reads a node's settings, logs and crash records for a support bundle. Needs no daemon, and changes nothing."""

import os
import platform
import re
import stat
from collections.abc import Callable, Iterator
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Any

import msgspec
import zmq
from covey import __version__
from covey.components.dcm.node.cluster_controllers import cached_controllers, with_cluster_controllers
from covey.components.dcm.storage.audit_log import AuditLog
from covey.components.dcm.storage.layout import Layout
from covey.components.dcm.storage.node_log import read_log
from covey.components.records.guard_files import GUARD_DIRECTORY
from covey.config.fields.quantities import AS_WRITTEN
from covey.config.loading.drop_ins import list_drop_ins, parse_with_drop_ins
from covey.config.loading.findings import Source
from covey.config.loading.yaml_tree import plain
from covey.config.node import NodeConfig, check_node, load_node
from covey.config.overrides import leaf_settings
from covey.config.secrets.known_secrets import REDACTED
from covey.errors import CoveyError, InvalidFile, NotFound

from .redactor import Redactor
from .settings import node_file_paths, redact_settings

MAX_LOG_ENTRIES = 5000
MAX_FILE_BYTES = 1024 * 1024
"""Of a longer file, the end is read."""

MAX_CRASH_RECORDS = 50
MAX_SECRET_FILE_BYTES = 16 * 1024

_VARIABLE = re.compile(r"\$\{env:(\w+)")
_GUARD_LOG_ENTRY = re.compile(r"\n(?=\d{4}-\d\d-\d\d \d\d:)")


class NodeReport(msgspec.Struct):
    """The `files` of a node by name, and for each `missing` one the reason."""

    files: dict[str, Any] = {}
    missing: dict[str, str] = {}

    def add(self, name: str, read: Callable[[], Any]) -> None:
        """Add the result of `read`, or the reason why it failed."""
        try:
            self.files[name] = read()
        except Exception as error:  # Whatever is wrong with one file, the others are still wanted.
            self.missing[name] = describe_failure(error)


def describe_failure(error: Exception) -> str:
    """Return why something could not be collected. The text of an unexpected error may quote data, and is left out."""
    if isinstance(error, CoveyError):
        return f"{error.message} ({error.code})"
    if isinstance(error, TimeoutError):
        return "no response in time"
    if isinstance(error, OSError) and error.strerror:
        return f"{error.filename}: {error.strerror}" if error.filename else error.strerror
    return f"unexpected {type(error).__name__}"


def read_node(state_dir: Path, file: Path | None, running: NodeConfig | None, redactor: Redactor) -> NodeReport:
    """Return a node's cleaned report. `running` is its daemon's configuration; without it, `file` is loaded. Blocks."""
    layout, report = Layout(state_dir), NodeReport()
    if file is None:
        report.missing["config.json"] = "the node file was not found; pass --node-file"
    else:
        report.add("config-findings.json", partial(_check_file, file, redactor))
    if running is not None or file is not None:
        report.add("config.json", partial(_effective_settings, layout, file, running, redactor))
    report.add("version.json", _versions)
    report.add("node-log.json", partial(_node_log, layout))
    report.add("audit-log.json", partial(_audit_log, layout))
    report.add("boot-log.json", lambda: list(_json_lines(layout.boot_log)))
    report.add("crashes.json", partial(_crash_records, layout))
    if os.path.lexists(directory := layout.state_dir / GUARD_DIRECTORY):
        report.add("failover-guard-log.json", partial(_guard_log, directory))
    return NodeReport(redactor.clean(report.files), redactor.clean(report.missing))


def _versions() -> dict[str, str]:
    return {
        "covey": __version__,
        "python": platform.python_version(),
        "system": platform.platform(),
        "libzmq": zmq.zmq_version(),
    }


def _check_file(file: Path, redactor: Redactor) -> list[dict[str, Any]]:
    """Return the positions and codes of a node file's findings, whose messages may quote any part of it."""
    texts = [_read_end(file)]
    with suppress(OSError):  # It is one of the findings.
        texts += map(_read_end, list_drop_ins(file))
    for name in _VARIABLE.findall("\n".join(texts)):
        redactor.withhold(os.environ.get(name))
    findings = check_node(file)
    if any(finding.severity == "error" for finding in findings):
        # Without a valid structure, any word may be a secret.
        redactor.withhold_words("\n".join(texts))
        with suppress(CoveyError):
            _withhold_secret_files(_as_written(file), file.parent, redactor)
    fields = ("file", "line", "column", "severity", "code")
    return [{name: getattr(finding, name) for name in fields} for finding in findings]


def _as_written(file: Path) -> Any:
    """Return a node file and its drop-ins as plain data, without expanding variables."""
    root, _ = parse_with_drop_ins(file, _read_end(file).encode(), Source(str(file)), None)
    return plain(root) if root is not None else {}


def _effective_settings(layout: Layout, file: Path | None, config: NodeConfig | None, redactor: Redactor) -> Any:
    written = {}
    if file is not None:
        with suppress(OSError, NotFound):  # A running node may have lost its file.
            written = _as_written(file)
    if config is None:
        assert file is not None
        _require_regular_file(file)
        try:
            config = load_node(file)
        except InvalidFile:
            raise InvalidFile(f"{file} is invalid or unreadable; see config-findings.json") from None
    effective = with_cluster_controllers(config, cached_controllers(layout.state_dir))
    settings = effective.model_dump(mode="json", context=AS_WRITTEN)
    _withhold_secret_files(settings, config.directory, redactor)
    shown = redact_settings(settings, node_file_paths(), redactor)
    # A variable's value may be too short to be searched for, or appear in another form, such as an absolute path.
    for keys, value in leaf_settings(written):
        if names := _VARIABLE.findall(str(value)):
            _replace(shown, keys, f"{REDACTED} from ${', $'.join(names)}")
    return shown


def _replace(settings: dict[str, Any], keys: tuple[str, ...], text: str) -> None:
    if keys and keys[0] in settings:
        if len(keys) > 1 and isinstance(settings[keys[0]], dict):
            _replace(settings[keys[0]], keys[1:], text)
        else:
            settings[keys[0]] = text


def _withhold_secret_files(settings: Any, directory: Path, redactor: Redactor) -> None:
    """Withhold the content of each `{file: PATH}`: the key, the cluster secret, passwords and secret options."""
    for keys, value in leaf_settings(settings):
        if keys[-1:] == ("file",) and isinstance(value, str):
            with suppress(OSError, ValueError, NotFound):
                redactor.withhold(_read_end(directory / value, MAX_SECRET_FILE_BYTES))


def _node_log(layout: Layout) -> list[dict[str, Any]]:
    _require_regular_file(layout.node_log)
    return list(read_log(layout.node_log, lambda _: True, MAX_LOG_ENTRIES)["lines"])


def _audit_log(layout: Layout) -> dict[str, Any]:
    log = AuditLog(layout.audit_log)
    files = log.files() or [layout.audit_log]
    for path in files:
        _require_regular_file(path)
    entries = [entry for path in files[-2:] for entry in _json_lines(path)][-MAX_LOG_ENTRIES:]
    breaks = [{"file": each.path.name, "line": each.line, "reason": each.reason} for each in log.verify()]
    return {"entries": entries, "breaks": breaks[:MAX_LOG_ENTRIES]}


def _crash_records(layout: Layout) -> list[dict[str, Any]]:
    """Return the newest records of all clusters. The recordings beside them have message bodies, and are not read."""
    os.listdir(layout.state_dir)  # noqa: PTH208 (`glob` would hide an error)
    records = []
    for path in sorted(layout.state_dir.glob("*/core/*.json"), key=lambda path: path.name)[-MAX_CRASH_RECORDS:]:
        try:
            records.append({"file": path.name, **msgspec.json.decode(_read_end(path))["content"]})
        except (OSError, NotFound, ValueError, LookupError, TypeError, msgspec.DecodeError) as error:
            records.append({"file": path.name, "unreadable": describe_failure(error)})
    return records


def _guard_log(directory: Path) -> list[str]:
    names = [name for name in ("guard.log.1", "guard.log") if (directory / name).exists()]
    text = "".join(_read_end(directory / name, MAX_FILE_BYTES // 2) for name in names)
    # Splitting by entry keeps a traceback in one piece. An entry whose beginning was not read is dropped.
    return _GUARD_LOG_ENTRY.split(f"\n{text.rstrip()}")[1:][-MAX_LOG_ENTRIES:]


def _json_lines(path: Path) -> Iterator[dict[str, Any]]:
    """Yield the valid lines at the end of a file."""
    for line in _read_end(path).split("\n"):
        with suppress(msgspec.DecodeError, RecursionError):
            yield msgspec.json.decode(line, type=dict[str, Any])


def _read_end(path: Path, max_bytes: int = MAX_FILE_BYTES) -> str:
    size = _require_regular_file(path)
    with path.open("rb") as file:
        file.seek(max(size - max_bytes, 0))
        return file.read(max_bytes).decode(errors="replace")


def _require_regular_file(path: Path) -> int:
    """Return the size of a file. Raises OSError, or NotFound for something such as a pipe, whose read could block."""
    status = path.stat()
    if not stat.S_ISREG(status.st_mode):
        raise NotFound(f"{path} is not a regular file")
    return status.st_size
