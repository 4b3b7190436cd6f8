"""Reports the failures of a function that handles plain events.

Nobody waits for such a function. So its error goes to the broker like that of a one-way request: without an id,
and only to be counted and captured. It is addressed to the publisher, which tells the two apart, but is not delivered.
"""

import asyncio
import sys
from collections.abc import Callable
from pathlib import Path

from covey.bus import codec
from covey.bus.messages import Kind
from covey.bus.rpc.client import Client
from covey.bus.rpc.events.subscription import Event
from covey.bus.rpc.services.service import current_cause
from covey.config.secrets.scrubbed_log import get_scrubbed_logger
from covey.errors import CoveyError, Failed
from covey.plugins.tracebacks import PluginRoot, find_plugin_root, format_failure

log = get_scrubbed_logger(__name__)

MAX_REPORTS_PER_PERIOD = 5
PERIOD_SECONDS = 1.0


class EventFailures:
    """Logs the failures of an event's `handler`, and shows them in `covey tap`, each with its source line.

    After five in a second, only the last one of that second is reported, with their number.
    """

    def __init__(self, bus: Client, handler: Callable[..., object]) -> None:
        self._bus = bus
        self._name = getattr(handler, "__qualname__", repr(handler))
        self._root = _find_root(getattr(handler, "__module__", None) or "")
        self._count = 0  # In this period.
        self._last_unreported: tuple[Event, BaseException] | None = None

    def add(self, event: Event, error: BaseException) -> None:
        """Report that the handler has raised `error` on `event`. Call this on the connection's event loop."""
        if self._count == 0:
            asyncio.get_running_loop().call_later(PERIOD_SECONDS, self.flush)
        self._count += 1
        if self._count <= MAX_REPORTS_PER_PERIOD:
            self._report(event, error)
        else:
            self._last_unreported = event, error

    def flush(self) -> None:
        """Report the failures that have only been counted."""
        if self._last_unreported:
            self._report(*self._last_unreported, self._count - MAX_REPORTS_PER_PERIOD)
        self._last_unreported = None
        self._count = 0

    def _report(self, event: Event, error: BaseException, count: int = 1) -> None:
        events = "an event" if count == 1 else f"{count} more events, last on one"
        text = format_failure(f"{self._name} failed on {events} of '{event.topic}'", error, self._root)
        with current_cause.set(event.cause):
            log.error("%s", text, exc_info=None if isinstance(error, CoveyError) else error)
        item = codec.encode_error(Failed(text.encode(errors="replace").decode()))
        outbox = self._bus._outbox
        outbox.flush()  # The error must not share a batch with the responses to the publisher's calls.
        outbox.add(Kind.ERROR, event.source, event.topic, item, cause=event.cause)
        outbox.flush()


def _find_root(module: str) -> PluginRoot:
    """Return where a module's package is. A script has none, and stands for itself."""
    if module == "__main__" and (file := getattr(sys.modules[module], "__file__", None)):
        paths = (Path(file).resolve(),)
        return PluginRoot(module, paths, paths)
    return find_plugin_root(module)
