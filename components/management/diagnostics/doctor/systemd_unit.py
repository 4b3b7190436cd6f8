"""Checks the systemd unit that runs this node for the settings that `covey node install` writes."""

from collections.abc import Iterator, Mapping

from covey.components.interfaces.health import Finding, Severity
from covey.components.system.systemd import show_own_unit

ORDERED_AFTER = ("network-online.target", "resource-agents-deps.target")
"""Units that must outlast the node at shutdown, because stopping a service can need them. So must D-Bus."""

DBUS_UNITS = frozenset({"dbus.service", "dbus-broker.service"})

PROPERTIES = "KillMode,Delegate,After,ExecReload,TasksMax"

SHOW_TIMEOUT_SECONDS = 1.0

HINT = "run `covey node install` again, or edit a unit of your own; then run `systemctl daemon-reload`"


def check_own_unit(node: int | None, node_name: str) -> tuple[Finding, ...]:
    """Return the findings for the unit whose main process is this daemon, if there is one. Blocks."""
    properties = show_own_unit(PROPERTIES, SHOW_TIMEOUT_SECONDS)
    if properties is None:
        return ()
    return tuple(
        Finding("doctor.systemd_unit", severity, node, f"{properties['Id']} on {node_name} {problem}", HINT)
        for severity, problem in _find_problems(properties)
    )


def _find_problems(properties: Mapping[str, str]) -> Iterator[tuple[Severity, str]]:
    if (mode := properties["KillMode"]) != "process":
        yield "error", f"has KillMode={mode}, so stopping it kills the failover guard and the daemons of actions"
    if properties["Delegate"] != "yes":
        yield "warning", "lacks Delegate=yes, which failover needs to track and kill the processes of a service"
    if (limit := properties.get("TasksMax", "infinity")) != "infinity":
        yield "warning", f"has TasksMax={limit} instead of infinity, so a service can leave covey without processes"
    if "kill -HUP" in properties.get("ExecReload", ""):
        yield "warning", "reloads with a signal, so `systemctl reload` succeeds even if the node file is invalid"
    after = set(properties["After"].split())
    missing = [name for name in ORDERED_AFTER if name not in after]
    if not after & DBUS_UNITS:
        missing.append("dbus.service")
    if missing:
        yield "warning", f"lacks After={' '.join(missing)}, so a service may be unable to stop at shutdown"
