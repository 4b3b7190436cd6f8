"""Checks that a mutant is caught by the invariant that is meant to catch it."""

from collections.abc import Callable

import pytest


def assert_violates(scenario: Callable[[], object], invariant: str) -> None:
    """Run a scenario that must fail an assertion whose first line contains `invariant`.

    The simulators wrap every exception in an AssertionError, so the root cause is what counts. Any other failure, such
    as the TypeError of a mutant with an outdated signature, is raised again.
    """
    try:
        scenario()
    except AssertionError as failure:
        cause: BaseException = failure
        while cause.__cause__ is not None:
            cause = cause.__cause__
        if not isinstance(cause, AssertionError) or invariant not in str(cause).partition("\n")[0]:
            failure.add_note(f"expected a violation of: {invariant}")
            raise
    else:
        pytest.fail(f"the mutant survived; expected a violation of: {invariant}")
