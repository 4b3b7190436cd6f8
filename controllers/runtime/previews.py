"""Call a controller's `preview` or `has_removal_copy` for many resources in one call of the executor.

A plan asks about up to 2,000 resources, and handing each one to another thread would cost more than a typical preview.
"""

import inspect
import threading
from collections.abc import Callable, Sequence
from contextlib import suppress
from functools import wraps
from typing import Any

from covey.controllers.api.base import Resource
from covey.errors import Failed, Retry, Timeout

from .executor import Executor


async def collect_previews(
    executor: Executor, preview: Callable[..., Any], resources: Sequence[Resource], *arguments: object, deadline: float
) -> list[object]:
    """Return what `preview` returns for each resource and the `arguments`, or the Failed or Retry that it raises.

    The list ends early after `deadline` seconds. Any other error is raised as by `Executor.call`.
    """
    outcomes: list[object] = []
    is_abandoned = threading.Event()

    @wraps(preview)
    def call_each() -> None:
        for resource in resources:
            if is_abandoned.is_set():
                return
            try:
                outcomes.append(preview(resource, *arguments))
            except (Failed, Retry) as error:
                outcomes.append(error)

    @wraps(preview)
    async def await_each() -> None:
        for resource in resources:
            if is_abandoned.is_set():
                return
            try:
                outcomes.append(await preview(resource, *arguments))
            except (Failed, Retry) as error:
                outcomes.append(error)

    method = await_each if inspect.iscoroutinefunction(preview) else call_each
    try:
        with suppress(Timeout):
            await executor.call(method, deadline=deadline)
    finally:
        is_abandoned.set()
    return list(outcomes)  # A call that has timed out may still add its outcome.
