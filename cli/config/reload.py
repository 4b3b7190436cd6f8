"""`covey reload`: reload a running node's configuration."""

from collections.abc import Sequence
from contextlib import nullcontext
from typing import TYPE_CHECKING

import click
from covey.cli.core.command_types import standalone_command
from covey.cli.core.hazards import if_safe_option
from covey.cli.core.output import Block, Table
from covey.cli.core.session import Session
from covey.cli.plugin.each_node import node_or_all_option, run_on_nodes
from covey.cli.plugin.options import RESTART_TIMEOUT_SECONDS, force_option
from covey.components.operations.hazards import IDLE_STATES, IfSafe, predict_labels, relabelling
from covey.errors import CoveyError, Denied, InvalidFile, NotOnline, Refused

if TYPE_CHECKING:
    from covey.components.interfaces.plugins import PluginChange, Reload, SettingChange

CONTROLLERS = "covey.controllers"


@standalone_command("reload", examples=["covey reload --plan", "covey reload", "covey reload --node all"])
@click.option("--plan", is_flag=True, help="Show the changes and when they take effect, without applying them.")
@node_or_all_option
@force_option
@if_safe_option
def command(plan: bool, node: str | None, force: bool, if_safe: IfSafe) -> int:
    """Reload a node's configuration file and find installed, upgraded and removed plugins.

    Changes to roles, plugin settings and the files they refer to take effect immediately. The affected plugins are
    restarted, and one that then fails produces a warning. Their running actions get 10 seconds to finish; --plan lists
    them. A failover service that runs here keeps its resources' settings until it is restarted, and is named.
    So are the declarations and conditions that no longer fit a controller's classes, also by --plan.

    A plugin counts as upgraded if any of its files or libraries has changed. Unmet requirements and plugins with the
    same name produce warnings. It is refused if another package would replace a plugin.

    Changed labels are stored in the cluster. A node that is offline or has no quorum warns, and stores them later.
    Failover services that no longer select the node leave it. It is refused if one would have nowhere to run.

    Nothing is applied if the file is invalid (exit code 10), or if an action is still running or a change needs a
    restart (exit code 5). All other settings need a restart, except `log.level`. `--node all` stops at the first node
    that refuses.

    `systemctl reload` runs this command. SIGHUP also triggers a reload; see `covey log show` for the result.
    """

    def render(result: Reload) -> list[Block]:
        if not result.changed and not result.plugins:
            return [f"nothing changed in {result.file}"]

        def when_reloaded(services: Sequence[str]) -> str:
            if services:
                return f"on restart of the service{'s' * (len(services) > 1)} {', '.join(services)}"
            return "on reload" if plan else "now"

        def effect(change: SettingChange) -> str:
            if change.pending:
                return "once online with a quorum"
            if change.enrolment_only:
                return "at the next enrolment"
            return when_reloaded(change.services or ()) if change.at_once else "on restart"

        def plugin_effect(change: PluginChange) -> str:
            return "on restart" if change.at_once is False else when_reloaded(change.services or ())

        rows = [(change.setting, effect(change)) for change in result.changed]
        rows += dict.fromkeys(
            (f"plugin {each.name} ({each.change})", plugin_effect(each)) for each in result.plugins or ()
        )
        return [Table(("setting", "takes effect"), rows)]

    async def request(session: Session, target: int | None) -> Reload:
        import msgspec

        # systemd may ask for a reload as soon as the node has started.
        await session.bus.wait_for_service("dcm")
        labels = None if plan else await _read_new_labels(session, target)
        guard = nullcontext() if labels is None else relabelling(session, if_safe, labels, target)
        async with guard, session.extending_timeout_for_stops(target):
            result = await session.dcm(node=target).reload(plan=plan, force=force)
        if plan and result.plugins:
            result = await session.dcm(node=target).reload(plan=True, predict=True)
        session.warnings += result.warnings or ()
        if plan and result.labels is not msgspec.UNSET:
            hazards, others = await predict_labels(session, result.labels, target)
            session.warnings += hazards + others
        return await _mark_failover_services(session, msgspec.structs.replace(result, warnings=msgspec.UNSET), target)

    return run_on_nodes(node, request, render, timeout=RESTART_TIMEOUT_SECONDS)


async def _read_new_labels(session: Session, target: int | None) -> dict[str, str] | None:
    """Return the labels that a reload would give the node, or None if it would keep the present ones."""
    try:
        labels = (await session.dcm(node=target).reload(plan=True)).labels
    except Denied:  # A second request would be audited as a second denial.
        raise
    except InvalidFile, Refused:  # The reload fails in the same way, and also logs the reason.
        return None
    return labels if isinstance(labels, dict) else None


async def _mark_failover_services(session: Session, result: Reload, target: int | None) -> Reload:
    """Add `services` to each change that failover services follow only after a restart, and warn about them."""
    from covey.components.client.dependents import find_dependents
    from msgspec import UNSET
    from msgspec.structs import replace

    settings = [each.setting for each in result.changed if each.setting.startswith("controllers.")]
    controllers = [each.name for each in result.plugins or () if each.group == CONTROLLERS]
    if not settings and not controllers:
        return result
    try:
        name = session.bus.node.name if target is None else (await session.dcm().cluster_status()).node_names()[target]
        services = await find_dependents(session, name, settings, controllers, target)
    except CoveyError as error:
        if isinstance(error, NotOnline) and (await session.dcm(node=target).cluster_status()).node_state in IDLE_STATES:
            return result
        session.warnings.append(f"it is unknown whether a failover service needs a restart: {error.message}")
        return result
    by_setting: dict[str, list[str]] = {}
    by_plugin: dict[tuple[str, str], list[str]] = {}
    for service in services:
        for setting in service.settings:
            by_setting.setdefault(setting, []).append(service.name)
        for controller in service.controllers:
            by_plugin.setdefault((CONTROLLERS, controller), []).append(service.name)
        session.warnings.append(
            f"the failover service {service.name} needs a restart, since it keeps the settings that it was started "
            f"with; {service.hint}"
        )
    changed = [replace(each, services=by_setting.get(each.setting, UNSET)) for each in result.changed]
    plugins = [replace(each, services=by_plugin.get((each.group, each.name), UNSET)) for each in result.plugins or ()]
    return replace(result, changed=changed, plugins=plugins or result.plugins)
