"""`covey node install`: generate a systemd unit for a node."""

import re
from pathlib import Path
from typing import Any

from covey.config.hints.install_hints import PACKAGED_COMMAND, covey_command, is_packaged
from covey.errors import CoveyError, Refused, UsageError

UNITS = Path("/etc/systemd/system")

PACKAGED_UNIT = Path("/lib/systemd/system/covey.service")
PACKAGED_NODE_FILE = Path("/etc/covey/node.yaml")

_SPARE_DAEMONS = """\
# Daemons that actions start stay in this unit's control group, and must survive a restart of covey.
# The node's own processes, and commands that are still running, end with the main process.
KillMode=process
OOMPolicy=continue
"""

_DELEGATION = """\
# Failover keeps the processes of each service in a control group beneath this unit's.
Delegate=yes
"""

_DEPENDENCIES = """\
# At shutdown, services are stopped while the network, D-Bus and what their agents need are still available.
Wants=network-online.target resource-agents-deps.target
After=network-online.target dbus.service resource-agents-deps.target
"""

_PROTECTION = """\
# Services run in this unit too, and must not starve covey of tasks, CPU time or memory.
# They inherit neither the priority nor the OOM score, and nor do actions and controllers.
TasksMax=infinity
Nice=-10
OOMScoreAdjust=-900
"""

_MIGRATIONS = (
    (r"^(# An orderly end .*\n)?KillMode=mixed\n", _SPARE_DAEMONS),
    (r"^OOMPolicy=continue\n(?=TimeoutStopSec=)", "OOMPolicy=continue\n" + _DELEGATION),
    (r"^Wants=network-online.target\nAfter=network-online.target\n", _DEPENDENCIES),
    (r"^LimitNOFILE=65536\n(?=\n\[Install\])", "LimitNOFILE=65536\n" + _PROTECTION),
)
"""Patterns and replacements that turn the unit of any earlier release into the current one, oldest first."""

_RELOAD = re.compile(r"^ExecReload=(/bin/kill -HUP \$MAINPID|.*covey(\.cli)? --state .* reload)$", re.MULTILINE)
"""The line of a release, whose signal could not report a failure, or the line for another state directory."""

_TEXT = """\
[Unit]
{header}
{dependencies}
[Service]
Type=notify
ExecStart={command}
ExecReload={reload}
Restart=on-failure
RestartSec=2s
WatchdogSec=30s
{spare_daemons}{delegation}TimeoutStopSec=30s
LimitNOFILE=65536
{protection}
[Install]
WantedBy=multi-user.target
"""


def write(file: Path, name: str, state_dir: Path, unit: Path | None) -> dict[str, Any]:
    """Write the unit and return `{unit, written}`; `written` is False if an equivalent unit exists.

    An unmodified unit of any earlier release is updated. Raises Refused if a different unit exists,
    and CoveyError if writing fails.
    """
    for used in (file, state_dir):
        if not str(used.absolute()).isprintable():
            raise UsageError(f"cannot use {str(used)!r} in a systemd unit", "use only printable characters in the path")
    program = covey_command()
    if is_packaged() and unit is None and file.resolve() == PACKAGED_NODE_FILE.resolve():
        return {"unit": str(PACKAGED_UNIT), "written": False}
    path = unit or UNITS / f"covey-{name}.service"
    reload = _command(*program, "--state", str(state_dir), "reload")
    header = f"Description=covey node {name}\nDocumentation=man:systemd.service(5)"
    text = _render(header, _command(*program, "node", "start", str(file.absolute())), reload)
    try:
        if path.exists():
            present = path.read_text(encoding="utf-8", errors="replace")
            updated = _RELOAD.sub(lambda _: f"ExecReload={reload}", _migrate(present))
            if _directives(updated) != _directives(text):
                hint = "remove it, or choose another path with --unit"
                raise Refused(f"{path} already exists with different content", hint)
            if updated == present:
                return {"unit": str(path), "written": False}
            text = updated
        path.write_text(text, encoding="utf-8")
    except OSError as why:
        hint = "run as root, or choose another path with --unit"
        raise CoveyError(f"cannot write {path}: {why.strerror}", hint) from None
    return {"unit": str(path), "written": True}


def render_packaged_unit() -> str:
    """Return the unit of the Debian package. It refuses to start without a node file."""
    header = f"Description=covey node\nDocumentation=man:covey(1)\nAssertPathExists={PACKAGED_NODE_FILE}"
    return _render(header, f"{PACKAGED_COMMAND} node start {PACKAGED_NODE_FILE}", f"{PACKAGED_COMMAND} reload")


def _render(header: str, command: str, reload: str) -> str:
    return _TEXT.format(
        header=header,
        command=command,
        reload=reload,
        dependencies=_DEPENDENCIES,
        spare_daemons=_SPARE_DAEMONS,
        delegation=_DELEGATION,
        protection=_PROTECTION,
    )


def _command(*words: str) -> str:
    return " ".join(_quoted(word) for word in words)


def _migrate(unit: str) -> str:
    for pattern, replacement in _MIGRATIONS:
        unit = re.sub(pattern, replacement, unit, flags=re.MULTILINE)
    return unit


def _directives(unit: str) -> list[str]:
    return [line for line in unit.splitlines() if not line.startswith("#")]


def _quoted(word: str) -> str:
    """Quote an argument for a systemd command line."""
    word = word.replace("%", "%%").replace("$", "$$")
    return word if re.fullmatch(r"[\w./%$:@+-]+", word) else '"' + word.replace("\\", "\\\\").replace('"', '\\"') + '"'
