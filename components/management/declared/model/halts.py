"""The deletions and restorations that wait for a user's decision. Pure: no I/O.

A confirmed plan permits one attempt to delete or to restore a resource that holds data. A step is *halted* if that
attempt has failed, or if its outcome is unknown. A *verdict* is a user's decision about it. It names the attempt by its
id, and the next attempt has another id, so no verdict works twice.
"""

from typing import Any, Literal

import msgspec

Verdict = Literal["remove", "restore", "keep"]
"""Permits one more attempt at the removal, or one to restore the copy over the resource, or accepts it as it is."""


class HaltedStep(msgspec.Struct, frozen=True):
    """What a node tells the cluster about a halted step. `key` is the text of the key's `values`."""

    id: str
    name: str
    cls: str = msgspec.field(name="class")
    key: str
    is_restoring: bool
    """Whether the resource may be what a restoration has left, so that only its copy is known to be complete."""
    problem: str
    values: dict[str, Any] = {}
    removal: str = ""
    """The name of the tombstone whose attempt it has used, if there is one."""

    @property
    def resource(self) -> tuple[str, str]:
        """The class, and the key as text."""
        return self.cls, self.key

    @property
    def hint(self) -> str:
        """The decisions that a user can make."""
        keep = f"`covey resource keep {self.cls} {self.key}`"
        if self.is_restoring:
            return f"to restore the copy over it, apply a file that declares it, and confirm; {keep} keeps it as it is"
        return f"to try again, repeat the apply with --undefine; {keep} gives up"

    def describe(self) -> str:
        """Say what has halted, and why."""
        step = "restoration" if self.is_restoring else "removal"
        return f"the {step} of {self.cls} '{self.key}' is halted: {self.problem}"


def read_verdicts(value: Any) -> dict[str, Verdict]:
    """Return the verdicts in `VERDICTS_KEY` by the ids of their steps, oldest first."""
    return dict(value or ())
