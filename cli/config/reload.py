"""`covey reload`: reload a running node's configuration."""

from __future__ import annotations

from typing import Any

import click

from ..core.command_types import standalone_command
from ..core.output import Block, Table
from ..core.session import Session, run_query
from ..plugin.options import RESTART_TIMEOUT_SECONDS, force_argument, force_option


@standalone_command("reload", examples=["covey reload --plan", "covey reload"])
@click.option("--plan", is_flag=True, help="Show the changes and when they take effect, without applying them.")
@force_option
def command(plan: bool, force: bool) -> int:
    """Reload this node's configuration file and find installed, upgraded and removed plugins.

    Changes to roles, plugin settings and the files they refer to take effect immediately. The affected plugins are
    restarted, and one that then fails produces a warning. Their running actions get 10 seconds to finish; --plan lists
    them.

    Nothing is applied if the file is invalid (exit code 10), or if an action is still running or a change needs a
    restart (exit code 5). All other settings need a restart.

    SIGHUP also triggers a reload; see `covey log show` for the result.
    """

    def render(data: dict[str, Any]) -> list[Block]:
        plugins = data.get("plugins", [])
        if not data["changed"] and not plugins:
            return [f"nothing changed in {data['file']}"]
        when = "on reload" if plan else "now"
        rows = [(change["setting"], when if change["at_once"] else "on restart") for change in data["changed"]]
        rows += dict.fromkeys((f"plugin {change['name']} ({change['change']})", when) for change in plugins)
        return [Table(("setting", "takes effect"), rows)]

    async def request(session: Session) -> Any:
        async with session.allowing_for_stops(None):
            result = await session.call("dcm", "reload", plan=plan, **force_argument(force))
        session.warnings += result.pop("warnings")
        return result

    return run_query(request, render, timeout=RESTART_TIMEOUT_SECONDS)
