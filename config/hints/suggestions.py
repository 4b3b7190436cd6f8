"""Wording for messages: the name that a user probably meant, and lists of names. Pure: no I/O."""

from collections.abc import Iterable, Sequence

MIN_SIMILARITY = 0.6
"""The `difflib` ratio from which a candidate is suggested."""
MAX_NAME_LENGTH = 1024
"""Longer input gets no suggestion, because a comparison takes quadratic time."""


def closest_match(name: str, candidates: Iterable[str]) -> str | None:
    """Return the candidate that is most similar to a mistyped name, or None if none is similar.

    Case is ignored, and dashes, spaces and underscores count as the same character. Use it for "did you mean" hints.
    """
    matches = ranked_matches(name, candidates)
    return matches[0][1] if matches else None


def ranked_matches(name: str, candidates: Iterable[str]) -> list[tuple[float, str]]:
    """Return the similarity and the text of each similar candidate, best first."""
    from difflib import SequenceMatcher  # Every command loads this module, but only an error needs it.

    if len(name) > MAX_NAME_LENGTH:
        return []
    matcher = SequenceMatcher(None, "", _normalize(name))
    matches = []
    for candidate in set(candidates):
        matcher.set_seq1(_normalize(candidate))
        # The first two are cheap upper bounds of the third.
        if all(ratio() >= MIN_SIMILARITY for ratio in (matcher.real_quick_ratio, matcher.quick_ratio, matcher.ratio)):
            matches.append((matcher.ratio(), candidate))
    return sorted(matches, reverse=True)


def _normalize(name: str) -> str:
    return name.lower().replace("-", "_").replace(" ", "_")


def format_some(items: Sequence[str], limit: int = 5) -> str:
    """Join the first items with commas, and count the others."""
    omitted = len(items) - limit
    return ", ".join(items[:limit]) + (f" and {omitted} more" if omitted > 0 else "")
