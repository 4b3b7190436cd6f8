"""Chooses the tracer, and exports the spans of a program that has no tracer provider.

Such a program gets a *fallback* provider if the `OTEL_*` variables name a collector. The fallback never becomes the
global provider: that can be set only once, and the program may still want to set its own.
"""

import atexit
import logging
import os
import socket
import threading
import time
from collections.abc import Callable
from functools import cache

from covey import __version__
from opentelemetry import trace

log = logging.getLogger(__name__)

SCOPE = "covey"
PROTOCOL = "http/protobuf"
EXIT_TIMEOUT_SECONDS = 1.0

REPEAT_LOG_SECONDS = 3600.0
"""Minimum time between two log records of one kind about the fallback's export."""

_EXPORT_LOGGERS = ("opentelemetry.exporter.otlp.proto.http.trace_exporter", "opentelemetry.sdk._shared_internal")
"""While the collector is down, the first logs each failed attempt, and the second its full queue."""

_program_tracer = trace.get_tracer(SCOPE, __version__)
"""It follows the global provider, even one that is set later."""


def current_tracer() -> trace.Tracer:
    """Return a tracer of the program's provider, or else of the fallback."""
    return _program_tracer if _has_program_provider() else _ensure_fallback_tracer(os.getpid())


def current_provider() -> trace.TracerProvider:
    """Return the program's provider, or else the fallback."""
    return trace.get_tracer_provider() if _has_program_provider() else _ensure_fallback_provider(os.getpid())


def _has_program_provider() -> bool:
    """Return whether the program has set a global tracer provider. Until then, OpenTelemetry returns a proxy."""
    return not isinstance(trace.get_tracer_provider(), trace.ProxyTracerProvider)


class _RepeatFilter(logging.Filter):
    """Limits the log messages about the fallback provider's export."""

    def __init__(self) -> None:
        super().__init__()
        self._silent_until: dict[tuple[str, int], float] = {}

    def filter(self, record: logging.LogRecord) -> bool:
        """Pass each log statement once per `REPEAT_LOG_SECONDS`, or always if the program has its own provider."""
        if _has_program_provider():
            return True
        statement = (record.pathname, record.lineno)
        now = time.monotonic()
        if now < self._silent_until.get(statement, now):
            return False
        self._silent_until[statement] = now + REPEAT_LOG_SECONDS
        return True


@cache
def _ensure_fallback_tracer(pid: int) -> trace.Tracer:
    return _ensure_fallback_provider(pid).get_tracer(SCOPE, __version__)


@cache
def _ensure_fallback_provider(pid: int) -> trace.TracerProvider:
    """Create and return the fallback provider, or a no-op provider if no collector is configured.

    The result is cached by `pid`, so that a forked child does not share its parent's HTTP connection.
    """
    if not is_export_configured():
        return trace.NoOpTracerProvider()

    from opentelemetry.exporter.otlp.proto.http.trace_exporter import OTLPSpanExporter
    from opentelemetry.sdk.resources import Resource
    from opentelemetry.sdk.trace import TracerProvider
    from opentelemetry.sdk.trace.export import BatchSpanProcessor

    for name in _EXPORT_LOGGERS:
        logging.getLogger(name).addFilter(_RepeatFilter())
    defaults = Resource({"host.name": socket.gethostname(), "process.pid": pid})
    resource = defaults.merge(Resource.create())  # `create` reads the `OTEL_*` variables, which take precedence.
    provider = TracerProvider(resource=resource, shutdown_on_exit=False)
    provider.add_span_processor(BatchSpanProcessor(OTLPSpanExporter()))
    _shut_down_at_exit(provider.shutdown, pid)
    return provider


def is_export_configured() -> bool:
    """Return whether the environment names a collector that the fallback provider can use.

    The endpoint must be set explicitly, because the SDK would otherwise send spans to localhost.
    """
    if os.environ.get("OTEL_SDK_DISABLED", "").strip().lower() == "true":
        return False
    exporter = os.environ.get("OTEL_TRACES_EXPORTER", "").strip().lower() or "otlp"
    if exporter == "none":
        return False
    if exporter != "otlp":
        log.warning("no spans are exported: the exporter %r needs a tracer provider in the program; use otlp", exporter)
        return False
    if not _read_otlp_variable("ENDPOINT"):
        return False
    protocol = _read_otlp_variable("PROTOCOL").lower() or PROTOCOL
    if protocol != PROTOCOL:
        log.warning("no spans are exported: %r needs a tracer provider in the program; use %s", protocol, PROTOCOL)
        return False
    return True


def _read_otlp_variable(name: str) -> str:
    """Return an exporter setting from its environment variable for traces, or else from the general one, or ""."""
    value = os.environ.get(f"OTEL_EXPORTER_OTLP_TRACES_{name}") or os.environ.get(f"OTEL_EXPORTER_OTLP_{name}", "")
    return value.strip()


def _shut_down_at_exit(shut_down: Callable[[], None], pid: int) -> None:
    """Arrange for `shut_down`, which exports the last spans, to be called when the process `pid` exits.

    The call can block for 30 s if the collector is down. So it runs in a thread, for which the exit waits only briefly.
    """
    exiting = threading.Event()

    def shut_down_when_exiting() -> None:
        exiting.wait()
        shut_down()

    def wait_for_shutdown() -> None:
        if os.getpid() == pid:  # A forked child inherits the handler, but not the thread.
            exiting.set()
            thread.join(EXIT_TIMEOUT_SECONDS)

    # Start the thread now, because some versions of Python refuse to start one during the exit.
    thread = threading.Thread(target=shut_down_when_exiting, name="covey-tracing-exit", daemon=True)
    thread.start()
    atexit.register(wait_for_shutdown)
