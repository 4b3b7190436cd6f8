"""Helpers for tests of queues on a hosted node."""

from contextlib import contextmanager
from functools import wraps

import covey
import pytest


def on_node(test):
    """Run an async test on the loop of its `node`."""

    @wraps(test)
    def run(node, **fixtures):
        node.run(test(node, **fixtures))

    return run


@contextmanager
def failing(bus, verb, times=10**6, after_effect=False, error=covey.ConnectionLost):
    """Make some calls of a method fail, before or after they have reached the component."""
    real_call = bus.call
    failures = iter(range(1, times + 1))

    async def call(service, method, *arguments, **keywords):
        if method != verb or not next(failures, None):
            return await real_call(service, method, *arguments, **keywords)
        if after_effect:
            await real_call(service, method, *arguments, **keywords)
        raise error("injected")

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(bus, "call", call)
        yield
