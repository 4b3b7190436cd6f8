"""The commands of `covey`, and a parser that checks a shell command line against them without running it."""

import shlex
from collections.abc import Iterator

import click
from covey.cli.root import root
from covey.cli.tap.commands import TapCommand

SEPARATORS = {"|", "&&", "||", ";"}
REDIRECTIONS = {"<", ">", ">>"}


def walk(command: click.Command, path: str) -> Iterator[tuple[str, click.Command]]:
    """Yield a command and those below it, each with the words that invoke it."""
    yield path, command
    if isinstance(command, TapCommand):
        yield from ((f"{path} {name}", verb) for name, verb in command.verbs.items())
    elif isinstance(command, click.Group):
        context = click.Context(command, info_name=path)
        for name in command.list_commands(context):
            subcommand = command.get_command(context, name)
            assert subcommand is not None, f"{path} {name} is listed but cannot be loaded"
            yield from walk(subcommand, f"{path} {name}")


TREE = dict(walk(root, "covey"))
LEAVES = {path: command for path, command in TREE.items() if not isinstance(command, click.Group)}


def split_commands(line: str) -> list[list[str]]:
    """Return the words of each command in a pipeline or list, without its redirections."""
    lexer = shlex.shlex(line, posix=True, punctuation_chars=True)
    lexer.whitespace_split = True
    lexer.commenters = ""  # Unlike a shell, shlex would begin a comment in the middle of a word.
    commands: list[list[str]] = [[]]
    for word in lexer:
        if word in SEPARATORS:
            commands.append([])
        elif word in REDIRECTIONS:
            next(lexer)
        else:
            commands[-1].append(word)
    return commands


def parse(line: str, top: click.Group = root) -> list[click.Context]:
    """Return the parsed form of each `covey` command in a line. Raises click.UsageError."""
    return [_parse_words(words[1:], top) for words in split_commands(line) if words[0] == "covey"]


def _parse_words(words: list[str], top: click.Group) -> click.Context:
    command: click.Command | None = top
    name, parent = "covey", None
    while isinstance(command, click.Group):
        parent = command.make_context(name, list(words), parent)
        _, remaining, _ = command.make_parser(parent).parse_args(list(words))
        if not remaining:
            raise click.UsageError("the command is missing", parent)
        name, command, words = command.resolve_command(parent, remaining)
    assert command is not None
    return command.make_context(name, words, parent)
