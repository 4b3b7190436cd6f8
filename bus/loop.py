"""The event loop of daemon processes: uvloop if it is installed, otherwise asyncio's.

Commands do not use uvloop, which loads slowly and delays a second Ctrl-C. Its clock counts whole milliseconds.
"""

import asyncio
from collections.abc import Callable, Coroutine
from importlib import import_module
from typing import Any

Factory = Callable[[], asyncio.AbstractEventLoop]


def _find_loop_factory() -> Factory:
    try:
        factory: Factory = import_module("uvloop").new_event_loop
    except ImportError:
        return asyncio.new_event_loop
    return factory


# uvloop is imported now, so that forked processes share the parent's copy.
new_event_loop = _find_loop_factory()


def run[Result](main: Coroutine[Any, Any, Result]) -> Result:
    """Run a coroutine to completion on a new loop, like `asyncio.run`."""
    with asyncio.Runner(loop_factory=new_event_loop) as runner:
        return runner.run(main)
