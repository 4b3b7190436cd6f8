"""Finds where the command begins on the command line of `covey lock`, so that its words are not read as options."""

from collections.abc import Sequence

import click
from covey.cli.core.command_types import Command


class LockCommandLine(Command):
    """Takes options before and after NAME. The next word starts the command, with or without `--`."""

    def route(self, name: str, arguments: list[str]) -> tuple[click.Command, str, list[str]]:
        return self, name, self._with_separator(arguments)

    def parse_args(self, ctx: click.Context, args: list[str]) -> list[str]:
        return super().parse_args(ctx, self._with_separator(args))

    def _with_separator(self, arguments: list[str]) -> list[str]:
        start = self._find_command(arguments)
        if start is None:
            return arguments
        return [*arguments[:start], "--", *arguments[start:]]

    def _find_command(self, arguments: Sequence[str]) -> int | None:
        """Return the index of the command's first word, or None if there is none before a `--`."""
        options = [parameter for parameter in self.params if isinstance(parameter, click.Option)]
        takes_value = {spelling for option in options if not option.is_flag for spelling in option.opts}
        has_name = False
        words = enumerate(arguments)
        for index, word in words:
            if word == "--":
                break
            if word in takes_value:
                next(words, None)
            elif not _is_option(word):
                if has_name:
                    return index
                has_name = True
        return None


def _is_option(word: str) -> bool:
    return word.startswith("-") and word != "-"
