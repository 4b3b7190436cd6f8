"""Adds failover's guards to the fixture `cluster`. On a real node, failover is a component with its own process."""

from contextlib import AbstractAsyncContextManager

from covey.plugins.management import hookimpl


@hookimpl
def extend_test_cluster() -> AbstractAsyncContextManager[None]:
    """Run the guards in the test's process."""
    from .hosted import hosted_guards  # Every node imports the hooks, and none needs this.

    return hosted_guards()
