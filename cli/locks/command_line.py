"""Finds where the command begins on the command line of `covey lock`, so that its words are not read as options."""

from __future__ import annotations

from collections.abc import Sequence
from itertools import takewhile

import click

from ..core.command_types import Command
from ..core.output import print_warning

TRAILING_OPTIONS = frozenset({"--ttl", "--grace", "--no-wait", "--state"})
"""Options that released command lines may have after the command, and that few other programs use."""


class LockCommandLine(Command):
    """Takes options before and after NAME. The next word starts the command, with or without `--`."""

    def route(self, name: str, arguments: list[str]) -> tuple[click.Command, str, list[str]]:
        return self, name, self._with_separator(arguments)

    def parse_args(self, ctx: click.Context, args: list[str]) -> list[str]:
        separated = self._with_separator(args)
        if separated == args and self._find_command(args) is not None and not ctx.resilient_parsing:
            print_warning("covey took words after the command for itself; use `NAME [OPTIONS] -- COMMAND…`")
        return super().parse_args(ctx, separated)

    def _with_separator(self, arguments: list[str]) -> list[str]:
        start = self._find_command(arguments)
        if start is None or _needs_released_syntax(arguments[start + 1 :]):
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


def _needs_released_syntax(words: Sequence[str]) -> bool:
    """Return whether the words after the program were evidently written for release 0.2.0.

    That release read its options anywhere before the first `--`. Lines such as `./job --no-wait` and
    `pg_dump -- -h HOST` did what their authors intended, so they keep their meaning.
    """
    before_separator = list(takewhile(lambda word: word != "--", words))
    options = {word.partition("=")[0] for word in before_separator if _is_option(word)}
    if options:
        return options <= TRAILING_OPTIONS
    return words[:1] == ["--"] and any(map(_is_option, words[1:]))
