"""Exponential back-off. Pure: no I/O."""

MAX_DOUBLINGS = 30
"""Keeps the power from overflowing after very many failures."""


def backoff(first: float, maximum: float, failures: int) -> float:
    """Return `first`, doubled once for each of the earlier `failures`, but at most `maximum`."""
    return min(first * 2.0 ** min(failures, MAX_DOUBLINGS), maximum)
