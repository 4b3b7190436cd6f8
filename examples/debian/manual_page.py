"""Render covey(1) from the help texts of the commands."""

import inspect
from collections.abc import Iterable, Iterator

import click
from covey.cli.core.command_types import Command
from covey.cli.core.options import GlobalOption
from covey.cli.root import root
from covey.errors import EXIT_CODES

FILES = {
    "/etc/covey/node.yaml": "The node file that covey.service starts. See node.yaml.example next to it.",
    "/var/lib/covey": "The default state directory.",
    "/var/lib/covey-plugins": "The virtual environment for third-party plugins.",
    "/usr/share/doc/covey/docs": "The manual. Begin with index.md.",
}


def render_manual_page(version: str) -> str:
    """Return the page in the format of man(7)."""
    lines = [
        f'.TH COVEY 1 "" "covey {version}" "User Commands"',
        *(".nh", ".ad l"),  # Hyphenation would alter commands.
        *(".SH NAME", r"covey \- run and manage a cluster of hosts"),
        *(".SH SYNOPSIS", ".B covey", "[OPTIONS] COMMAND [ARGUMENTS]..."),
        *(".SH DESCRIPTION", *_paragraphs(root.help)),
        *(".SH OPTIONS", *_options(root, root.params)),
        ".SH COMMANDS",
        *(line for name, command in _subcommands(root) for line in _command(command, f"covey {name}")),
        *('.SH "EXIT STATUS"', *_definitions((str(code), text) for code, text in EXIT_CODES.items())),
        *(".SH FILES", *_definitions(FILES.items())),
    ]
    return "\n".join(lines) + "\n"


def _subcommands(command: click.Command) -> Iterator[tuple[str, click.Command]]:
    if not isinstance(command, click.Group):
        yield from sorted(getattr(command, "verbs", {}).items())  # `tap` is a command with subcommands.
        return
    context = click.Context(command)
    for name in command.list_commands(context):
        if subcommand := command.get_command(context, name):
            yield name, subcommand


def _command(command: click.Command, path: str) -> Iterator[str]:
    yield f'.SS "{_escape(path)}"'
    if isinstance(command, Command):
        yield from _preformatted(" ".join([path, *command.collect_usage_pieces(click.Context(command))]))
    yield from _paragraphs(command.help)
    if isinstance(command, Command):
        yield from _options(command, [each for each in command.params if not isinstance(each, GlobalOption)])
        yield from (".PP", "Examples:", ".RS", *_preformatted("\n".join(command.examples)), ".RE")
    for name, subcommand in _subcommands(command):
        yield from _command(subcommand, f"{path} {name}")


def _options(command: click.Command, parameters: Iterable[click.Parameter]) -> Iterator[str]:
    options = [parameter for parameter in parameters if isinstance(parameter, click.Option)]
    return _definitions(filter(None, (option.get_help_record(click.Context(command)) for option in options)))


def _definitions(entries: Iterable[tuple[str, str]]) -> Iterator[str]:
    for term, text in entries:
        yield from (".TP", rf"\fB{_escape(term)}\fR", _escape(" ".join(text.split())))


def _paragraphs(text: str | None) -> Iterator[str]:
    for paragraph in filter(None, inspect.cleandoc(text or "").split("\n\n")):
        if paragraph.startswith("\b\n"):  # This is click's mark for text that must not be rewrapped.
            yield from _preformatted(paragraph[2:])
        else:
            yield from (".PP", _escape(" ".join(paragraph.split())))


def _preformatted(text: str) -> Iterator[str]:
    yield from (".PP", ".nf", *map(_escape, text.splitlines()), ".fi")


def _escape(line: str) -> str:
    """Keep a line from being read as a request, and its punctuation from being typeset."""
    names = {"\\": r"\e", "-": r"\-", "'": r"\(aq", "`": r"\(ga", '"': r"\(dq", "~": r"\(ti", "^": r"\(ha"}
    escaped = "".join(names.get(each, each) if each.isascii() else rf"\[u{ord(each):04X}]" for each in line)
    return rf"\&{escaped}" if escaped.startswith(".") else escaped
