"""The root command: loads subcommands lazily and converts exceptions to messages and exit codes."""

import importlib
import os
import sys
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING, Any, NoReturn, TextIO

import click
from covey import __version__
from covey.errors import CoveyError, InternalError, NotImplementedYet, NoVerb, Timeout, UsageError
from covey.plugins.timed_import import TimeIsUp

from .core.command_types import fail_unknown_command
from .core.options import global_options, wants_json
from .core.output import print_warning
from .core.plugin_commands import apply_global_options, collect_commands, list_summaries
from .core.repeats import warn_of_repeats

if TYPE_CHECKING:
    from click.shell_completion import CompletionItem

# The module and summary of each command, under its heading in `covey --help`. The main uses come first.
# `covey NAME` runs the module's `command`, or else its attribute NAME.
COMMANDS_BY_TASK: dict[str, dict[str, tuple[str, str]]] = {
    "Run nodes from YAML": {
        "lab": ("lab.commands", "Run a test cluster on this host."),
        "node": ("node.commands", "Set up, start and manage nodes."),
        "config": ("config.commands", "Validate and inspect a node's configuration file."),
        "reload": ("config.reload", "Reload this node's configuration file."),
        "cluster": ("cluster.commands", "Create, inspect and manage clusters."),
    },
    "Write controllers and programs": {
        "plugin": ("plugin.commands", "Inspect, block and develop plugins."),
        "resource": ("resource.commands", "Inspect and manage hosts, disks and other resources."),
        "run": ("run.commands", "Run an app: its methods, event handlers and jobs."),
        "call": ("bus.messaging", "Call a method of a service."),
        "publish": ("bus.messaging", "Publish an event."),
        "subscribe": ("bus.messaging", "Print the events of a topic."),
    },
    "Watch the bus": {
        "tap": ("tap.commands", "Capture, record and replay bus traffic."),
        "top": ("top.commands", "Monitor nodes, requests and resources live."),
        "web": ("web.commands", "Serve a live console for the browser."),
        "log": ("diagnostics.log", "Read a node's audit log and process log."),
    },
    "Share data and jobs between programs": {
        "registry": ("registry.commands", "Use and administer the replicated key-value store."),
        "queue": ("queue.commands", "Inspect queues, and add, retry and remove their jobs."),
        "lock": ("locks.lock", "Run a command while holding a cluster-wide lock."),
        "lease": ("locks.lease", "Manage leases, which make registry keys expire."),
        "group": ("cluster.group", "Inspect and manage process groups."),
    },
    "Operate services and alerts": {
        "failover": ("failover.commands", "Run services on one node at a time, and move them when it fails."),
        "condition": ("resource.condition", "Manage alert conditions on resources."),
        "response": ("resource.response", "Manage the actions that conditions trigger."),
        "metrics": ("metrics.commands", "Serve this node's metrics to Prometheus."),
    },
    "Diagnose problems": {
        "doctor": ("diagnostics.doctor", "Diagnose problems in this node and its cluster."),
        "explain": ("diagnostics.explain", "Explain an error code, exit code or JSON output schema."),
        "ping": ("bus.ping", "Measure round-trip time to a service on any node."),
        "liveness": ("cluster.liveness", "Inspect membership and failure detection."),
        "bus": ("bus.commands", "Inspect a node's message broker."),
        "components": ("plugin.components", "Show the dependencies between components."),
        "support-bundle": ("support.command", "Collect logs, status and settings in one archive."),
        "version": ("diagnostics.version", "Print the versions of covey and its dependencies."),
    },
    "Configure networks": {
        "network": ("network.commands", "Manage networks and choose which services use them."),
        "subnet": ("network.subnet", "Manage subnets and assign them to networks."),
        "address": ("network.address", "Manage node addresses."),
    },
}
COMMANDS = {name: entry for commands in COMMANDS_BY_TASK.values() for name, entry in commands.items()}


class _PipeClosed(Exception):
    """The reader of standard output closed the pipe."""


class Root(click.Group):
    """The top-level group. Unknown command names are looked up in plugins."""

    _plugins: dict[str, click.Command] | None = None
    _plugin_failures: tuple[str, ...] = ()

    def list_commands(self, ctx: click.Context) -> list[str]:
        return list(COMMANDS)

    def get_command(self, ctx: click.Context, cmd_name: str) -> click.Command | None:
        if cmd_name in COMMANDS:
            module = importlib.import_module(f".{COMMANDS[cmd_name][0]}", __package__)
            command = getattr(module, "command", None) or getattr(module, cmd_name)
            assert isinstance(command, click.Command)
            return command
        return self._plugin_commands().get(cmd_name)

    def _plugin_commands(self) -> dict[str, click.Command]:
        """Return plugin commands by name, loading the plugins on first use."""
        if self._plugins is None:
            from covey.plugins.manager import PluginManager

            manager = PluginManager()
            manager.load("covey")
            self._plugins = collect_commands(manager.call("covey_commands"))
            failed = [each for each in manager.status("covey") if each.state == "failed"]
            self._plugin_failures = tuple(f"the plugin {each.name} has failed: {each.reason}" for each in failed)
        return self._plugins

    def format_commands(self, ctx: click.Context, formatter: click.HelpFormatter) -> None:
        width = max(map(len, COMMANDS))
        for task, summaries in _summaries_by_task().items():
            with formatter.section(task):
                formatter.write_dl([(name.ljust(width), summary) for name, summary in summaries.items()])

    def shell_complete(self, ctx: click.Context, incomplete: str) -> list[CompletionItem]:
        """Complete a command name without importing its module."""
        from click.shell_completion import CompletionItem

        if incomplete and not incomplete[0].isalnum():
            return super().shell_complete(ctx, incomplete)  # It is an option.
        rows = [row for summaries in _summaries_by_task().values() for row in summaries.items()]
        return [CompletionItem(name, help=summary) for name, summary in rows if name.startswith(incomplete)]

    def parse_args(self, ctx: click.Context, args: list[str]) -> list[str]:
        if not ctx.resilient_parsing:
            warn_of_repeats(ctx, args)
        return super().parse_args(ctx, args)

    def resolve_command(
        self, ctx: click.Context, args: list[str]
    ) -> tuple[str | None, click.Command | None, list[str]]:
        builtin = self.list_commands(ctx)
        if not args[0].startswith("-") and args[0] not in builtin and args[0] not in self._plugin_commands():
            matches = [f"{group} {args[0]}" for group in builtin if args[0] in self._subcommands_of(ctx, group)]
            if matches:
                suggestions = " or ".join(f"`{ctx.command_path} {match}`" for match in matches[:4])
                raise click.UsageError(f"{args[0]!r} is a subcommand; try {suggestions}", ctx=ctx)
            for failure in () if ctx.resilient_parsing else self._plugin_failures:
                print_warning(failure)
            fail_unknown_command(ctx, args, [*builtin, *self._plugin_commands()])
        name, command, rest = super().resolve_command(ctx, args)
        if self._plugins and command in self._plugins.values():
            apply_global_options(ctx, args)
        return name, command, rest

    def _subcommands_of(self, ctx: click.Context, group: str) -> list[str]:
        command = self.get_command(ctx, group)
        return command.list_commands(ctx) if isinstance(command, click.Group) else []

    def invoke(self, ctx: click.Context) -> Any:
        try:
            return super().invoke(ctx)
        except BrokenPipeError as error:  # click would turn this into exit code 1.
            raise _PipeClosed from error
        except TimeIsUp as error:
            raise Timeout(f"the command {error}", "it was interrupted, and may have taken effect") from None
        except KeyboardInterrupt:  # click would print an empty line.
            raise click.Abort from None

    def main(  # type: ignore[override]  # it always ends the process
        self, args: Sequence[str] | None = None, prog_name: str | None = None, **extra: Any
    ) -> NoReturn:
        """Run a command line and exit; every exception becomes a message and an exit code here."""
        arguments = list(sys.argv[1:] if args is None else args)
        extra.pop("standalone_mode", None)
        _prepare_output_streams()
        try:
            result = super().main(arguments, prog_name or "covey", standalone_mode=False, **extra)
            sys.stdout.flush()
            code = result if isinstance(result, int) else 0
        except _PipeClosed, BrokenPipeError:
            code = 141
        except KeyboardInterrupt, click.Abort:
            code = 130
        except Exception as error:
            try:
                code = _report_error(error, arguments)
                sys.stdout.flush()
            except OSError:  # The error cannot be printed, for example on a full disk.
                code = 1
        finally:
            _flush_or_discard(sys.stdout)
            _flush_or_discard(sys.stderr)
        sys.exit(code)


def _summaries_by_task() -> dict[str, dict[str, str]]:
    """Return the summary of each command that can be run, under its heading."""
    added = {name: summary for name, summary in list_summaries().items() if name not in COMMANDS}
    tasks = {
        task: {name: summary for name, (_, summary) in commands.items()} for task, commands in COMMANDS_BY_TASK.items()
    }
    return tasks | {"From plugins": added} if added else tasks


def _prepare_output_streams() -> None:
    """Replace closed output streams with /dev/null, and escape characters that the locale cannot encode."""
    sys.stdout = sys.stdout or open(os.devnull, "w")  # noqa: PTH123, SIM115 (it stays open)
    sys.stderr = sys.stderr or open(os.devnull, "w")  # noqa: PTH123, SIM115 (it stays open)
    for stream in (sys.stdout, sys.stderr):
        if hasattr(stream, "reconfigure"):
            stream.reconfigure(errors="backslashreplace")


def _flush_or_discard(stream: TextIO) -> None:
    """Flush a stream, or redirect it to /dev/null: a failed flush during shutdown changes the exit code to 120."""
    try:
        stream.flush()
    except OSError:
        with suppress(OSError), Path(os.devnull).open("wb") as null:
            os.dup2(null.fileno(), stream.fileno())


def _report_error(error: Exception, arguments: Sequence[str]) -> int:
    from .core.output import print_error

    if os.environ.get("COVEY_DEBUG") == "1" and not isinstance(error, click.ClickException):
        import traceback

        traceback.print_exc()
    if isinstance(error, click.exceptions.NoArgsIsHelpError):
        click.echo(error.format_message(), err=True)
        return UsageError.exit_code
    converted = _to_covey_error(error)
    print_error(converted, as_json=wants_json(arguments))
    return converted.exit_code


def _to_covey_error(error: Exception) -> CoveyError:
    if _lacks_management(error):
        return NotImplementedYet("this command needs covey's management features, which are not installed")
    if isinstance(error, CoveyError):
        return error
    if isinstance(error, click.ClickException):
        context = getattr(error, "ctx", None)
        hint = f"see `{context.command_path} --help`" if context else "see `covey --help`"
        if isinstance(error, click.NoSuchOption) and error.option_name[1:2].isdigit():
            hint += "; put `--` before a value that starts with a dash"
        if isinstance(error, click.NoSuchOption) and error.option_name == "--node":
            return UsageError(error.message, hint)  # click would suggest an unrelated option, such as --force.
        return UsageError(error.format_message(), hint)
    if isinstance(error, OSError):
        prefix = f"{error.filename}: " if error.filename else ""
        return CoveyError(f"{prefix}{error.strerror}" if error.strerror else str(error))
    from covey.bus.stacks import format_location, lines_of_error, package_of

    location = format_location(line for line in lines_of_error(error) if package_of(line[0]) != "click")
    return InternalError(
        f"internal error: {type(error).__name__}: {error}{location}",
        "this is a bug; set COVEY_DEBUG=1 for a traceback, and check `covey log show`",
    )


def _lacks_management(error: Exception) -> bool:
    """Return whether a module or a method is missing because it belongs to the absent management features."""
    if isinstance(error, ModuleNotFoundError):
        return error.name == "covey.components.management"
    if type(error) is not NoVerb:
        return False
    from covey.components.interfaces.dcm import DcmMethods
    from covey.components.interfaces.resources import ResourcesMethods
    from covey.plugins import management

    service, _, method = error.failed_call.partition(".")
    interface = {"dcm": DcmMethods, "resources": ResourcesMethods}.get(service)
    return hasattr(interface, method) and not management.is_installed()


root = Root(
    "covey",
    help="A ZeroMQ message bus with plugins for small Linux clusters, with configuration and failover.\n\n"
    "Commands connect to the local node through its state directory (--state or COVEY_STATE). The --output, "
    "--state, --timeout and --cluster options can appear anywhere on the command line. To try a cluster on "
    "this host:\n\n"
    "\b\n"
    "covey lab up --nodes 3 --detach\n"
    "covey --state covey-lab/n1 cluster status",
    context_settings={"help_option_names": ["-h", "--help"], "max_content_width": 110},
    no_args_is_help=True,
)
click.version_option(__version__, "-V", "--version", message="covey %(version)s")(root)
root.params.extend(global_options())
