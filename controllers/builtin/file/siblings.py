"""Keeps the change of one file from breaking what the `Validate` command of another has accepted.

A command such as `nginx -t` checks several files at once, such as a certificate and its key, but runs only when the
file that declares it changes. It cannot run after each of the others, because two files that are only valid together
change one at a time.

So changes form a *series*, which lasts until all declared files match. Before the first file that has no such command
of its own, the commands of the others are run, and those that pass are remembered. They must pass again after the last
change of the series, or that change is rejected. A command that failed before the series blocks nothing.
"""

from collections.abc import Callable, Collection, Sequence

from .spec import Command, Spec


class SiblingChecks:
    """The present series of changes. Not thread-safe."""

    def __init__(self, passes: Callable[[Command], bool]) -> None:
        self._passes = passes
        self._passed_before: list[Command] | None = None
        """The commands that passed before the series, or None outside a series."""
        self._rejected: set[str] = set()
        """The paths whose change has been rejected in this series."""

    @property
    def is_in_series(self) -> bool:
        """Whether a series has begun and not ended."""
        return self._passed_before is not None

    def commands_for(self, spec: Spec, declared: Sequence[Spec], differing: Collection[Spec]) -> list[Command]:
        """Return the commands of other files that must accept a change, which has not begun yet.

        `declared` are the other declared files, and `differing` those of them that have yet to change.
        """
        if self._passed_before is None:
            if spec.in_place_command:
                return []
            commands = dict.fromkeys(each.in_place_command for each in declared if each.in_place_command)
            self._passed_before = list(filter(self._passes, commands))
        commands_to_pass = [each for each in self._passed_before if each != spec.in_place_command]
        if not differing:
            return commands_to_pass
        if spec.path not in self._rejected:
            return []
        # A rejected file must not slip through beside an unrelated change, only beside one that runs the command.
        still_to_run = {each.in_place_command for each in differing}
        return [each for each in commands_to_pass if each not in still_to_run]

    def note_rejected(self, path: str) -> None:
        """Note that a change has failed for which `commands_for` has returned some commands."""
        self._rejected.add(path)

    def end_series(self) -> None:
        """Note that all declared files match."""
        self._passed_before = None
        self._rejected.clear()
