"""`covey reload`: reload a running node's configuration."""

from __future__ import annotations

from typing import Any

import click

from ...errors import CoveyError, NoService, NoVerb
from ..core.command_types import standalone_command
from ..core.output import Block, Table
from ..core.session import Session, run_query
from ..plugin.options import RESTART_TIMEOUT_SECONDS, force_argument, force_option

CONTROLLERS = "covey.controllers"
FAILOVER_TIMEOUT_SECONDS = 10.0


@standalone_command("reload", examples=["covey reload --plan", "covey reload"])
@click.option("--plan", is_flag=True, help="Show the changes and when they take effect, without applying them.")
@force_option
def command(plan: bool, force: bool) -> int:
    """Reload this node's configuration file and find installed, upgraded and removed plugins.

    Changes to roles, plugin settings and the files they refer to take effect immediately. The affected plugins are
    restarted, and one that then fails produces a warning. Their running actions get 10 seconds to finish; --plan lists
    them. A failover service that runs here keeps its resources' settings until it is restarted, and is named.

    Nothing is applied if the file is invalid (exit code 10), or if an action is still running or a change needs a
    restart (exit code 5). All other settings need a restart.

    `systemctl reload` runs this command. SIGHUP also triggers a reload; see `covey log show` for the result.
    """

    def render(data: dict[str, Any]) -> list[Block]:
        plugins = data.get("plugins", [])
        if not data["changed"] and not plugins:
            return [f"nothing changed in {data['file']}"]
        when = "on reload" if plan else "now"

        def effect(change: dict[str, Any]) -> str:
            if change.get("enrolment_only"):
                return "at the next enrolment"
            if not change.get("at_once", True):
                return "on restart"
            services = change.get("services", ())
            return f"on restart of the service{'s' * (len(services) > 1)} {', '.join(services)}" if services else when

        rows = [(change["setting"], effect(change)) for change in data["changed"]]
        rows += dict.fromkeys((f"plugin {change['name']} ({change['change']})", effect(change)) for change in plugins)
        return [Table(("setting", "takes effect"), rows)]

    async def request(session: Session) -> Any:
        # systemd may ask for a reload as soon as the node has started.
        await session.bus.wait_for_service("dcm")
        async with session.allowing_for_stops(None):
            result = await session.call("dcm", "reload", plan=plan, **force_argument(force))
        session.warnings += result.pop("warnings")
        await _mark_failover_services(session, result)
        return result

    return run_query(request, render, timeout=RESTART_TIMEOUT_SECONDS)


async def _mark_failover_services(session: Session, result: dict[str, Any]) -> None:
    """Add `services` to each change that failover services follow only after a restart, and warn about them."""
    settings = {each["setting"]: each for each in result["changed"] if each["setting"].startswith("controllers.")}
    controllers = {each["name"]: each for each in result.get("plugins", ()) if each["group"] == CONTROLLERS}
    if not settings and not controllers:
        return
    try:
        services = await session.call_with_timeout(
            "failover", "dependents", FAILOVER_TIMEOUT_SECONDS, settings=list(settings), controllers=list(controllers)
        )
    except NoService:
        return  # The component has no process while no service is defined.
    except CoveyError as error:
        reason = "this node runs an older release" if isinstance(error, NoVerb) else error.message
        session.warnings.append(f"it is unknown whether a failover service needs a restart: {reason}")
        return
    for service in services:
        changes = [settings[name] for name in service["settings"]]
        for change in changes + [controllers[name] for name in service["controllers"]]:
            change.setdefault("services", []).append(service["name"])
        session.warnings.append(
            f"the failover service {service['name']} needs a restart, since it keeps the settings that it was started "
            f"with; {service['hint']}"
        )
