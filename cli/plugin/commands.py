"""`covey plugin`: inspect, restart and block plugins."""

from contextlib import AbstractAsyncContextManager, nullcontext
from typing import TYPE_CHECKING

import click
from covey.cli.core.command_types import CommandGroup
from covey.cli.core.hazards import if_safe_option
from covey.cli.core.log_lines import render_log
from covey.cli.core.node_names import NODE
from covey.cli.core.output import Block, Fields, Table, fields_of
from covey.cli.core.session import Session, run_query
from covey.components.operations.hazards import IfSafe, check_safety, guarding
from covey.components.operations.node_numbers import node_number
from covey.errors import CoveyError, NoService

from . import authoring
from .dev import dev
from .each_node import node_or_all_option, run_on_nodes
from .options import RESTART_TIMEOUT_SECONDS, force_option
from .purge import purge

if TYPE_CHECKING:
    from covey.bus.rpc.typed.results import Maybe
    from covey.components.interfaces.plugins import ExplainedPlugin, PluginRow, RestartedPlugin
    from covey.components.interfaces.resources import ActorStatus
    from covey.plugins.log_handlers import Level

MAX_RECENT_ERRORS = 5

ACTOR_TIMEOUT_SECONDS = 5.0

command = CommandGroup(
    "plugin",
    help="Inspect, restart, block and develop plugins.\n\n"
    "Components, controllers, middleware and identity sources are all plugins. A plugin that fails to import, "
    "raises an exception, hangs or has a duplicate name is isolated and listed with the reason.",
)

node_option = click.option("--node", type=NODE, metavar="NODE", help="Node number or name (default: the local node).")

for subcommand in (*authoring.COMMANDS, dev, purge):
    command.add_command(subcommand)


@command.subcommand("ls", examples=["covey plugin ls", "covey plugin ls --node all -o json"])
@node_or_all_option
def ls(node: str | None) -> int:
    """List a node's plugins and their states.

    The states are running, blocked (by an operator), failed, shadowed (another plugin has the same name), incompatible
    and found (installed, but not required to run). See `covey plugin why NAME` for details.

    A plugin's middleware is `on` if the node file lists it.
    """

    def render(plugins: list[PluginRow]) -> list[Block]:
        rows = [(each.name, each.package, each.version, each.state, each.classes, each.reason) for each in plugins]
        return [Table(("name", "package", "version", "state", "classes", "reason"), rows, "no plugins")]

    return run_on_nodes(node, lambda session, target: session.dcm(node=target).plugins(), render)


@command.subcommand("why", examples=["covey plugin why filesystem"])
@click.argument("name")
@node_option
def why(name: str, node: str | None) -> int:
    """Explain a plugin's state: where it was found, any errors and how to fix them.

    For a controller, it also shows the latest warnings and errors in the log, which requires the operator role.
    If it has classes with `scope: cluster`, it names the node that acts for them.
    """

    async def request(session: Session) -> ExplainedPlugin:
        import msgspec
        from covey.config.expressions.expression import quote

        target = await node_number(session, node) if node else None
        plugin = await session.dcm(node=target).plugin_why(name=name)
        if plugin.group != "covey.controllers":
            return plugin
        plugin = msgspec.structs.replace(plugin, actor=await _find_actor(session, name))
        select = f"component == {quote(f'controller:{name}')} || message =~ {quote(f'controller {name}: *')}"
        try:
            logged = await session.dcm(node=target).log_show(select=select, level="warning", last=MAX_RECENT_ERRORS)
        except CoveyError as error:
            session.warnings.append(f"recent errors are not shown: {error.message}")
            return plugin
        lines = [msgspec.structs.replace(line, trace=msgspec.UNSET) for line in logged.lines]
        return msgspec.structs.replace(plugin, recent_errors=lines)

    return run_query(request, _render_explanation)


@command.subcommand("restart", examples=["covey plugin restart gpu", "covey plugin restart gpu --node all"])
@click.argument("name")
@node_or_all_option
@force_option
@if_safe_option
def restart(name: str, node: str | None, force: bool, if_safe: IfSafe) -> int:
    """Restart a controller or component, loading the code that is installed now.

    Running actions get 10 seconds to finish; after that the restart is refused (exit code 5). Exits with code 1 if the
    plugin fails to start. Built-in plugins, and all plugins with `isolation: inline`, restart with the code that the
    node has already imported; a warning says so.

    `--node all` skips the nodes that lack the plugin, and stops at the first on which it fails.
    """

    async def request(session: Session, target: int | None) -> RestartedPlugin:
        import msgspec

        async with _guarding(session, name, if_safe, target), session.extending_timeout_for_stops(target):
            result = await session.dcm(node=target).plugin_restart(name=name, force=force)
        session.warnings += result.warnings or ()
        return msgspec.structs.replace(result, warnings=msgspec.UNSET)

    def render(data: RestartedPlugin) -> list[Block]:
        state = "not running yet" if data.state == "found" else data.state
        return [f"{name} was restarted: {state}" + (f": {data.reason}" if data.reason else "")]

    return run_on_nodes(
        node,
        request,
        render,
        timeout=RESTART_TIMEOUT_SECONDS,
        code=lambda data: int(data.state not in ("running", "found")),
    )


@command.subcommand("log-level", examples=["covey plugin log-level gpu debug", "covey plugin log-level gpu default"])
@click.argument("name")
@click.argument(
    "level", metavar="[LEVEL]", required=False, type=click.Choice(["debug", "info", "warning", "error", "default"])
)
def log_level(name: str, level: Level | None) -> int:
    """Show or change a controller's log level on this node, without restarting it.

    LEVEL is debug, info, warning, error or default, which is info unless the controller sets its own. It lasts until
    the node restarts. Read the log with `covey log show`.
    """
    return run_query(
        lambda session: session.dcm().plugin_log_level(name=name, level=level),
        lambda data: [f"the log level of {name} is {data.level}"],
    )


@command.subcommand("block", examples=["covey plugin block gpu --reason 'hangs since 2.1, see ticket 812'"])
@click.argument("name")
@click.option("--reason", required=True, metavar="TEXT", help="Reason, shown by `covey plugin ls`.")
@force_option
@if_safe_option
def block(name: str, reason: str, force: bool, if_safe: IfSafe) -> int:
    """Stop a controller or component on this node and keep it stopped across restarts.

    A controller's resources remain listed with their last known values, and its running actions get 10 seconds to
    finish; after that the command is refused (exit code 5). Components that depend on a blocked one stop too. Undo with
    `covey plugin unblock NAME`.

    It is refused for a controller that a failover service uses on this node, which could then not even be stopped.
    """

    async def request(session: Session) -> PluginRow:
        if if_safe is not False:
            check_safety(await _find_services_that_need(session, name), if_safe)
        async with _guarding(session, name, if_safe), session.extending_timeout_for_stops(None):
            return await session.dcm().plugin_block(name=name, reason=reason, force=force)

    return run_query(request, lambda data: [f"{name} is blocked: {data.reason}"], timeout=RESTART_TIMEOUT_SECONDS)


@command.subcommand("unblock", examples=["covey plugin unblock gpu"])
@click.argument("name")
@force_option
def unblock(name: str, force: bool) -> int:
    """Allow a blocked controller or component to run again."""
    return run_query(
        lambda session: session.dcm().plugin_unblock(name=name, force=force),
        lambda data: [f"{name} is unblocked"],
        timeout=RESTART_TIMEOUT_SECONDS,
    )


def _guarding(
    session: Session, name: str, if_safe: IfSafe, node: int | None = None
) -> AbstractAsyncContextManager[None]:
    return guarding(session, if_safe, "services", [node]) if name == "failover" else nullcontext()


async def _find_services_that_need(session: Session, controller: str) -> list[str]:
    """Describe the failover services on this node that would fail without a controller."""
    from covey.components.client.dependents import find_dependents

    if not (await session.dcm().cluster_status()).quorate:  # No service is managed.
        return []
    services = await find_dependents(session, session.bus.node.name, [], [controller])
    return [f"{service.name} runs on this node and needs {controller}, so move it first" for service in services]


async def _find_actor(session: Session, controller: str) -> Maybe[ActorStatus]:
    """Return the actor of a controller, if that has cluster-scoped classes."""
    from msgspec import UNSET

    try:
        actors = await session.resources(timeout=ACTOR_TIMEOUT_SECONDS).actors()
    except NoService:  # The node is in no cluster.
        return UNSET
    except CoveyError as error:
        session.warnings.append(f"the actor is not shown: {error.message}")
        return UNSET
    return next((actor for actor in actors if actor.controller == controller), UNSET)


def _render_explanation(plugin: ExplainedPlugin) -> list[Block]:
    fields = {name: value for name, value in fields_of(plugin).items() if name not in ("story", "recent_errors")}
    if actor := plugin.actor:
        acting = f"{actor.node_name}, with the fencing token {actor.token}" if actor.node else f"none: {actor.reason}"
        fields["actor"] = "; ".join([acting, *actor.warnings])
    pairs = Fields(list(fields.items()))
    blocks: list[Block] = [pairs, "", *plugin.story] if plugin.story else [pairs]
    if plugin.recent_errors:
        blocks += ["", "recent errors, oldest first (`covey log show` has more, and their tracebacks):"]
        blocks += render_log(plugin.recent_errors)
    return blocks
