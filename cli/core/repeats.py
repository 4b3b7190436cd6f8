"""Warns of a single-valued option that is given different values, for every command including those of plugins.

click silently keeps the last value, which aliases and wrapper scripts rely on. The command line is therefore
parsed once beforehand, level by level, with options that collect all their values.
"""

from collections.abc import Iterator, Sequence
from typing import Any

import click

from .command_types import Command
from .options import GlobalOption
from .output import print_warning

Occurrences = list[tuple[str, Any]]
"""The occurrences of one option, as spelling and value. The value of a flag is None."""


def warn_of_repeats(context: click.Context, arguments: Sequence[str]) -> None:
    """Print a warning for each option that overrides an earlier, different value."""
    for text in _describe_overrides(context, list(arguments)):
        print_warning(text)


def _describe_overrides(context: click.Context, arguments: list[str]) -> Iterator[str]:
    """Describe each override. Only the values of global options are shown, because others can be secrets."""
    global_values: dict[str, list[str]] = {}
    for options in options_by_level(context, arguments):
        for option, occurrences in options:
            spellings = list(dict.fromkeys(spelling for spelling, _ in occurrences))
            if isinstance(option, GlobalOption):
                global_values.setdefault(spellings[0], []).extend(value for _, value in occurrences)
            elif len(spellings) > 1:
                yield f"{' and '.join(spellings)} conflict; using the one given last"
            elif len(set(occurrences)) > 1:
                yield f"{spellings[0]} is given different values; using the last"
    for spelling, values in global_values.items():
        for earlier in dict.fromkeys(values):
            if earlier != values[-1]:
                yield f"{spelling} {values[-1]!r} overrides the earlier {spelling} {earlier!r}"


def options_by_level(context: click.Context, arguments: list[str]) -> Iterator[list[tuple[click.Option, Occurrences]]]:
    """Yield the options of each command on the line. Stop at a syntax error, which the real parser reports."""
    while True:
        try:
            options, rest = _parse_level(context, arguments)
        except click.UsageError:
            return
        yield options
        parent = context if isinstance(context.command, click.Group) else context.parent
        if not rest or parent is None or not (parent is context or _is_chained_group(parent)):
            return
        if (inner := _descend(parent, rest)) is None:
            return
        context, arguments = inner


def _is_chained_group(context: click.Context) -> bool:
    return isinstance(context.command, click.Group) and context.command.chain


def _descend(parent: click.Context, rest: list[str]) -> tuple[click.Context, list[str]] | None:
    """Return the context and arguments of the subcommand that `rest` starts with."""
    assert isinstance(parent.command, click.Group)
    name, *arguments = rest
    try:
        command = parent.command.get_command(parent, name)
    except Exception:  # A plugin's group may depend on state that only the real run sets up.
        return None
    if command is None:
        return None
    if isinstance(command, Command):
        command, name, arguments = command.route(name, arguments)
    extra = {"allow_interspersed_args": False} if _is_chained_group(parent) else {}
    return command.context_class(command, parent, name, **{**command.context_settings, **extra}), arguments


def _parse_level(
    context: click.Context, arguments: list[str]
) -> tuple[list[tuple[click.Option, Occurrences]], list[str]]:
    """Return the single-valued options that occur at one level, and the remaining arguments."""
    probes: list[click.Parameter] = []
    origins: dict[str, tuple[click.Option, str]] = {}
    for parameter in context.command.get_params(context):
        if not isinstance(parameter, click.Option):
            probes.append(click.Argument([f"p{len(probes)}"], nargs=parameter.nargs, required=False))
            continue
        for spellings in filter(None, (parameter.opts, parameter.secondary_opts)):
            name = f"p{len(probes)}"
            probes.append(_collecting_option(parameter, [*spellings, name]))
            if not (parameter.multiple or parameter.count):
                origins[name] = parameter, max(spellings, key=len)
    parsed = click.Command(None, params=probes, add_help_option=False).make_context(
        None,
        list(arguments),
        allow_extra_args=True,
        allow_interspersed_args=context.allow_interspersed_args,
        ignore_unknown_options=context.ignore_unknown_options,
        token_normalize_func=context.token_normalize_func,
    )
    options: dict[str | None, tuple[click.Option, Occurrences]] = {}
    for name, (option, spelling) in origins.items():
        if values := parsed.params[name]:
            occurrences = options.setdefault(option.name, (option, []))[1]
            occurrences += [(spelling, value) for value in ([None] if option.is_flag else values)]
    return list(options.values()), parsed.args


def _collecting_option(option: click.Option, declarations: list[str]) -> click.Option:
    """Return an option with the same syntax that keeps every occurrence and has no side effects."""
    if option.is_flag or option.count:
        return click.Option(declarations, count=True)
    implied = option.to_info_dict()["flag_value"]
    optional_value: dict[str, Any] = {} if implied is None else {"is_flag": False, "flag_value": str(implied)}
    return click.Option(declarations, multiple=True, nargs=option.nargs, **optional_value)
