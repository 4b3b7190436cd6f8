"""The counts with which a tap ends, as data and as a sentence."""

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any


@dataclass
class Summary:
    """Message counts across all tapped brokers.

    `unread` counts the matches that came after the line limit. They are reported apart from `matched`, which therefore
    remains the sum of the other outcomes. `routine` is counted only on a terminal.
    """

    passed: int = 0
    matched: int = 0
    shown: int = 0
    dropped: int = 0
    undecodable: int = 0
    sampled_out: int = 0
    unread: int = 0
    routine: int = 0

    def line(self) -> dict[str, Any]:
        """Return the summary as data."""
        counts = {**vars(self), "matched": self.matched - self.unread}
        del counts["routine"]
        if not self.unread:
            del counts["unread"]
        return {"summary": counts}

    def text(self, verb: str = "showed") -> str:
        """Return the summary as a sentence, in which `verb` says what happened to the messages."""
        clauses = []
        if self.shown:
            clauses.append(f"{verb} {self.shown} of {format_count(self.passed, 'message')}")
        if self.routine:
            clauses.append(f"hid {format_count(self.routine, 'routine message')} (see --routine)")
        return self.sentence(clauses)

    def sentence(self, clauses: Sequence[str]) -> str:
        """Return a sentence of these clauses, and of one for each other count that is not zero."""
        others = [
            (self.dropped, "dropped {}"),
            (self.undecodable, "could not decode {}"),
            (self.sampled_out, "sampled out {}"),
            (self.unread, "left {} unread after --count"),
        ]
        clauses = [*clauses, *(form.format(format_count(count, "message")) for count, form in others if count)]
        if clauses:
            text = join_words(clauses)
            return f"{text[0].upper()}{text[1:]}."
        return f"Nothing matched among {format_count(self.passed, 'message')}." if self.passed else "No message passed."


def format_count(count: int, noun: str) -> str:
    return f"{count} {noun}{'' if count == 1 else 's'}"


def join_words(parts: Sequence[str]) -> str:
    """Return `a`, `a and b` or `a, b and c`."""
    return " and ".join(filter(None, [", ".join(parts[:-1]), parts[-1]]))
