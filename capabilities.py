"""What each release has added that other nodes must allow for, in one table per component.

A cluster is upgraded one node at a time, so code often needs a second path for a node that lacks something. Each such
*capability* has a row here, and that code names the row. To find the code that serves a release, search for the rows of
the releases after it. Failover is a plugin, and has its table in `components/interfaces/failover.py`.
"""

from __future__ import annotations

from dataclasses import dataclass


@dataclass(frozen=True)
class Capability:
    """Something that nodes can do from a certain release on.

    Nodes do not announce a plain capability. One that lacks it rejects a method with NoVerb, rejects an argument with
    BadArguments, or omits a field. The code that handles this names the row in a comment.
    """

    since: str
    """The first release that has it. This is for the reader: code never compares releases."""


@dataclass(frozen=True)
class Feature(Capability):
    """A capability that a node announces by its name."""

    name: str


@dataclass(frozen=True)
class Version(Capability):
    """A capability of every node that announces at least this number for a protocol or a format."""

    number: int
