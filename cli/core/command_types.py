"""Click command and group classes that add global options, examples and spelling suggestions."""

from collections.abc import Callable, Iterable, Mapping
from typing import Any

import click

from .options import GlobalOption, global_options

Function = Callable[..., Any]


class Command(click.Command):
    """A command whose help ends with `examples`, which are complete command lines."""

    def __init__(self, name: str | None, *, examples: Iterable[str] = (), **attributes: Any) -> None:
        super().__init__(name, **attributes)
        self.examples = list(examples)
        self.params.extend(global_options())

    def route(self, name: str, arguments: list[str]) -> tuple[click.Command, str, list[str]]:
        """Return the command that handles these arguments, with its name and its own arguments."""
        return self, name, arguments

    def format_options(self, ctx: click.Context, formatter: click.HelpFormatter) -> None:
        own: list[tuple[str, str]] = []
        common: list[tuple[str, str]] = []
        for parameter in self.get_params(ctx):
            record = parameter.get_help_record(ctx) if isinstance(parameter, click.Option) else None
            if record is not None:
                (common if isinstance(parameter, GlobalOption) else own).append(record)
        for title, records in (("Options", own), ("Global options", common)):
            with formatter.section(title):
                formatter.write_dl(records)

    def format_epilog(self, ctx: click.Context, formatter: click.HelpFormatter) -> None:
        with formatter.section("Example" if len(self.examples) == 1 else "Examples"):
            for example in self.examples:
                # `write_text` would wrap the line, and a shell runs the first half of a pasted example on its own.
                formatter.write(f"{' ' * formatter.current_indent}{example}\n")


class CommandGroup(click.Group):
    """A group of subcommands. `load_others` returns more of them, which are imported only when they are needed."""

    def __init__(
        self, name: str, load_others: Callable[[], Iterable[click.Command]] = tuple, **attributes: Any
    ) -> None:
        super().__init__(name, no_args_is_help=True, **attributes)
        self.params.extend(global_options())
        self._load_others = load_others

    def subcommand(self, name: str, *, examples: Iterable[str]) -> Callable[[Function], Command]:
        """Return a decorator that adds a function as a subcommand, with its docstring as help text."""

        def register(function: Function) -> Command:
            command = standalone_command(name, examples=examples)(function)
            self.add_command(command)
            return command

        return register

    def get_command(self, ctx: click.Context, cmd_name: str) -> click.Command | None:
        return self.commands.get(cmd_name) or self.all_commands().get(cmd_name)

    def list_commands(self, ctx: click.Context) -> list[str]:
        return sorted(self.all_commands())

    def all_commands(self) -> Mapping[str, click.Command]:
        """Return the subcommands by name, including those that had not been imported."""
        for command in self._load_others():
            self.add_command(command)
        return self.commands

    def format_options(self, ctx: click.Context, formatter: click.HelpFormatter) -> None:
        with formatter.section("Commands"):
            formatter.write_dl([(name, command_summary(self.commands[name])) for name in self.list_commands(ctx)])
        formatter.write_paragraph()
        formatter.write_text(f"Run `{ctx.command_path} COMMAND --help` for options and examples.")

    def resolve_command(
        self, ctx: click.Context, args: list[str]
    ) -> tuple[str | None, click.Command | None, list[str]]:
        if self.get_command(ctx, args[0]) is None and not args[0].startswith("-"):
            fail_unknown_command(ctx, args, self.list_commands(ctx))
        return super().resolve_command(ctx, args)


def standalone_command(name: str, *, examples: Iterable[str], **attributes: Any) -> Callable[[Function], Command]:
    """Return a decorator that makes a function a standalone command."""

    def decorate(function: Function) -> Command:
        return click.command(name, cls=Command, examples=examples, **attributes)(function)

    return decorate


def command_summary(command: click.Command) -> str:
    """Return the first paragraph of a command's help, on one line."""
    return " ".join((command.short_help or command.help or "").split("\n\n")[0].split())


def fail_unknown_command(context: click.Context, words: list[str], known: list[str]) -> None:
    """Raise a usage error for the unknown command with which `words` begin, and suggest what to run instead."""
    from .command_hints import suggest_command

    group = context.command_path.removeprefix(context.find_root().command_path).split()
    message = f"unknown command {words[0]!r} for `{context.command_path}`. {suggest_command(group, words, known)}"
    raise click.UsageError(message.rstrip(), ctx=context)
