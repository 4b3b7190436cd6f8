"""How far the wall clocks of two nodes may differ."""

MAX_CLOCK_DIFFERENCE_SECONDS = 60.0


def clocks_agree(first: float, second: float) -> bool:
    """Return whether two clocks are close enough for either to be trusted."""
    return abs(first - second) <= MAX_CLOCK_DIFFERENCE_SECONDS
