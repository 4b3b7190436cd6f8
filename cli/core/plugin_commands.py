"""Finds the commands of plugins, and applies the global options to them. They are plain click commands."""

import copy
import os
import sys
from contextlib import redirect_stdout, suppress
from pathlib import Path
from typing import Any

import click
from covey.plugins.timed_import import TimeIsUp, time_limit

from .command_types import command_summary
from .options import GlobalOption, Settings, global_options
from .repeats import options_by_level
from .session import run_in_session

LISTING_SECONDS = 1.0
"""How long help and completion wait for a plugin. A slower one is not listed, but its commands work."""


def collect_commands(results: list[tuple[str, Any]]) -> dict[str, click.Command]:
    """Return the commands by name, from the results of the hook `covey_commands`."""
    commands: dict[str, click.Command] = {}
    for _, provided in results:
        for command in provided:
            if isinstance(command, click.Command) and command.name:
                _add_global_options(commands.setdefault(command.name, command))
    return commands


def list_summaries() -> dict[str, str]:
    """Return the summary of each visible command. Without a third party's hook plugin, this imports nothing."""
    if not any(map(_has_hook_plugin, sys.path)):
        return {}
    from covey.plugins.manager import PluginManager

    manager = PluginManager()
    with redirect_stdout(sys.stderr):  # A shell would take what a plugin prints for a completion.
        for name in [plugin.name for plugin in manager.loadable("covey") if not plugin.is_built_in]:
            with suppress(TimeIsUp), time_limit(LISTING_SECONDS):
                manager.load("covey", only=[name])
        with suppress(TimeIsUp), time_limit(LISTING_SECONDS):
            commands = collect_commands(manager.call("covey_commands"))
            return {name: command_summary(command) for name, command in commands.items() if not command.hidden}
    return {}


def _has_hook_plugin(directory: str) -> bool:
    """Return whether a package may have the entry-point group `covey`. `importlib.metadata` is slow to import."""
    for path in Path(directory).glob("*-info/entry_points.txt"):
        with suppress(OSError):
            if not path.parent.name.startswith(("covey-", "covey.")) and b"[covey]" in path.read_bytes():
                return True
    return False


def _add_global_options(command: click.Command) -> None:
    """Let a command and its subcommands accept each global option that they do not define or pass on themselves."""
    spellings = {spelling for each in command.params for spelling in (*each.opts, *each.secondary_opts)}
    passes_options_on = command.context_settings.get("ignore_unknown_options", command.ignore_unknown_options)
    for option in map(copy.copy, global_options()):
        if spellings.isdisjoint(option.opts) and not passes_options_on:
            option.name = f"covey_{option.name}"  # The plugin may have an argument called `state`.
            option.callback = _require_applied
            command.params = [*command.params, option]
    for subcommand in command.commands.values() if isinstance(command, click.Group) else ():
        _add_global_options(subcommand)


def _require_applied(context: click.Context, option: click.Parameter, value: object) -> None:
    """Refuse an option that `apply_global_options` has missed, because a group parses its words in its own way."""
    if value is not None and option not in context.meta.get(__name__, ()):
        raise click.BadParameter("put it before the name of this command")


def apply_global_options(root: click.Context, words: list[str]) -> None:
    """Prepare to run `covey WORDS`. The options of all levels are read first, since a group may already connect."""
    given = root.find_object(Settings) or Settings()  # Creating it in `root.obj` would pass it on to the plugin.
    options = {option: uses[-1][1] for level in options_by_level(root, words) for option, uses in level}
    root.meta[__name__] = options
    for option, text in options.items():
        if isinstance(option, GlobalOption):
            setattr(given, option.opts[-1].removeprefix("--"), option.type_cast_value(root, text))
    root.meta["covey.output"] = given.output or "table"
    if given.state:
        os.environ["COVEY_STATE"] = str(given.state_directory.absolute())
    if root.resilient_parsing or any("--help" in option.opts for option in options):
        return
    if given.timeout is not None:
        root.with_resource(time_limit(given.timeout))
    if given.cluster is not None:
        import asyncio

        with click.Context(root.command, obj=given):
            run_in_session(lambda _: asyncio.sleep(0))  # Opening a session checks the cluster.
