"""The middleware `opentelemetry`: its spans, what it puts into headers, and when it exports."""

import itertools
import logging
import shutil
import socket
import subprocess
import sys
import threading
from collections import defaultdict
from collections.abc import AsyncIterator, Callable, Iterator
from contextlib import contextmanager, nullcontext
from importlib.metadata import distribution
from pathlib import Path
from textwrap import dedent

import covey
import pytest
from covey.plugins.builtin.tracing import durations, export, middleware, names
from covey.testing import Cluster
from opentelemetry import baggage, context, trace
from opentelemetry.sdk.trace import TracerProvider
from opentelemetry.sdk.trace.export import BatchSpanProcessor, SimpleSpanProcessor
from opentelemetry.sdk.trace.export.in_memory_span_exporter import InMemorySpanExporter
from support.http_receiver import Receiver, http_receiver
from support.nodes.fake_components import SERVE, put_component, source
from support.nodes.fake_packages import put_package
from support.otlp import read_spans
from support.waiting import block_until, wait_until

pytestmark = pytest.mark.cluster

TRACE_ID = "12" * 16
TRACEPARENT = f"00-{TRACE_ID}-{'34' * 8}-01"


@contextmanager
def attached(values: context.Context) -> Iterator[None]:
    token = context.attach(values)
    try:
        yield
    finally:
        context.detach(token)


@pytest.fixture
def spans(monkeypatch: pytest.MonkeyPatch) -> InMemorySpanExporter:
    """Record spans without setting the global provider, which could not be undone."""
    exporter = InMemorySpanExporter()
    provider = TracerProvider(shutdown_on_exit=False)
    provider.add_span_processor(SimpleSpanProcessor(exporter))
    monkeypatch.setattr(middleware, "current_tracer", lambda: provider.get_tracer("test"))
    return exporter


@pytest.fixture
async def bus(shared: Cluster, spans: InMemorySpanExporter) -> AsyncIterator[covey.Connection]:
    async def echo(request: covey.Request) -> dict[str, str]:
        return dict(request.headers)

    async def relay(without: str = "") -> dict[str, str]:
        with attached(baggage.remove_baggage(without)):
            return await bus.call("traced", "echo")

    async def announce(topic: str) -> None:
        await bus.publish(topic, 1)

    async def refuse(password: str) -> None:
        raise covey.Refused(f"{password} is wrong")

    async def count(crashes: bool = False) -> AsyncIterator[int]:
        for number in range(10_000):  # These need several pulls.
            yield number
        await bus.call("traced", "echo")
        if crashes:
            raise RuntimeError("a bug")

    handlers = {handler.__name__: handler for handler in (echo, relay, announce, refuse, count)}
    async with covey.connect(shared[1].state, middleware=["opentelemetry"]) as bus, bus.serve("traced", handlers):
        yield bus


async def test_nested_calls_continue_the_current_span(bus: covey.Connection, spans: InMemorySpanExporter) -> None:
    with middleware.current_tracer().start_as_current_span("GET"):
        await bus.call("traced", "relay")
    chain = spans.get_finished_spans()
    assert [f"{span.kind.name} {span.name}" for span in reversed(chain)] == [
        "INTERNAL GET",
        "CLIENT traced/relay",
        "SERVER traced/relay",
        "CLIENT traced/echo",
        "SERVER traced/echo",
    ]
    assert [span.parent.span_id for span in chain[:-1]] == [span.context.span_id for span in chain[1:]]
    assert dict(chain[0].attributes).items() >= {"rpc.system.name": "covey", "rpc.method": "traced/echo"}.items()


@pytest.mark.parametrize("crashes", [False, True])
async def test_a_stream_has_one_span_on_each_side_and_no_duration(
    bus: covey.Connection, spans: InMemorySpanExporter, monkeypatch: pytest.MonkeyPatch, crashes: bool
) -> None:
    timed = []
    for histogram in (durations.CLIENT_CALL, durations.SERVER_CALL):
        monkeypatch.setattr(histogram, "record", lambda _, attributes: timed.append(attributes["rpc.method"]))
    with pytest.raises(covey.InternalError) if crashes else nullcontext():
        async with bus.stream("traced", "count", crashes=crashes) as numbers:
            _ = [number async for number in numbers]
    chain = spans.get_finished_spans()
    assert [(span.kind.name, span.name, span.status.is_ok) for span in reversed(chain)] == [
        ("CLIENT", "traced/count", not crashes),
        ("SERVER", "traced/count", not crashes),
        ("CLIENT", "traced/echo", True),
        ("SERVER", "traced/echo", True),
    ]
    assert [span.parent.span_id for span in chain[:-1]] == [span.context.span_id for span in chain[1:]]
    assert timed == ["traced/echo", "traced/echo"]


async def test_both_spans_fail_if_a_streams_provider_stops(
    shared: Cluster, bus: covey.Connection, spans: InMemorySpanExporter
) -> None:
    def count() -> Iterator[int]:
        yield from itertools.count()

    async with (
        covey.connect(shared[1].state, middleware=["opentelemetry"]) as provider,
        provider.serve("doomed", {"count": count}),
        bus.stream("doomed", "count") as numbers,
    ):
        await provider.close()
        with pytest.raises(covey.ServiceDied):
            _ = [number async for number in numbers]
    await wait_until(lambda: len(spans.get_finished_spans()) == 2)
    assert [(span.name, span.status.is_ok) for span in spans.get_finished_spans()] == [("doomed/count", False)] * 2


async def test_a_send_has_a_producer_and_a_linked_consumer(bus: covey.Connection, spans: InMemorySpanExporter) -> None:
    await bus.send("traced", "echo")
    await wait_until(lambda: len(spans.get_finished_spans()) == 2)
    producer, consumer = spans.get_finished_spans()
    assert (producer.kind.name, producer.name) == ("PRODUCER", "send traced.echo")
    assert (consumer.kind.name, consumer.name) == ("CONSUMER", "process traced.echo")
    assert consumer.parent.span_id == consumer.links[0].context.span_id == producer.context.span_id


async def test_a_jobs_spans_have_its_id(bus: covey.Connection, spans: InMemorySpanExporter) -> None:
    queue = bus.queue("traced")
    async with queue.work(lambda body: None):
        job = await queue.put()
        await job.result()
    ids = {span.name: span.attributes.get("messaging.message.id") for span in spans.get_finished_spans()}
    assert ids == {"send traced": job.id, "process traced": job.id}


async def test_a_span_has_an_errors_code_but_not_its_text(bus: covey.Connection, spans: InMemorySpanExporter) -> None:
    with pytest.raises(covey.Refused):
        await bus.call("traced", "refuse", password="swordfish")
    server, client = spans.get_finished_spans()
    assert not client.status.is_ok
    assert client.attributes["error.type"] == covey.Refused.code
    for span in (server, client):
        assert span.attributes["rpc.status_code"] == covey.Refused.code
        assert "swordfish" not in span.to_json()


class OutOfStock(covey.Refused):
    """A program's own error."""

    code = "tracing.out_of_stock"  # Codes are registered for the whole process, which other tests share.


@pytest.mark.parametrize(
    ("error", "is_failure"),
    [
        (covey.NotFound, False),
        (covey.BadArguments, False),
        (covey.Denied, False),
        (covey.CompareFailed, False),
        (OutOfStock, False),
        (covey.CoveyError, True),
        (covey.Timeout, True),
        (covey.NoService, True),
        (covey.NotOnline, True),
        (covey.TooLarge, True),
        (covey.Unsupported, True),
        (KeyError, True),
    ],
)
async def test_a_callers_error_does_not_fail_the_servers_span(
    bus: covey.Connection, spans: InMemorySpanExporter, error: type[Exception], is_failure: bool
) -> None:
    async def fail() -> None:
        raise error("no")

    async with bus.serve("failing", {"fail": fail}):
        with pytest.raises(covey.CoveyError):
            await bus.call("failing", "fail")
    server, client = spans.get_finished_spans()
    assert server.status.status_code.name == ("ERROR" if is_failure else "UNSET")
    assert ("error.type" in server.attributes) == is_failure
    assert not client.status.is_ok


@pytest.mark.parametrize("result", [2**70, "\udc80", object()], ids=["integer", "surrogate", "object"])
async def test_an_unsendable_result_fails_the_servers_span(
    bus: covey.Connection, spans: InMemorySpanExporter, result: object, caplog: pytest.LogCaptureFixture
) -> None:
    async with bus.serve("failing", {"get": lambda: result}):
        with pytest.raises(covey.CoveyError) as caught:
            await bus.call("failing", "get")
    server, _ = spans.get_finished_spans()
    assert (server.status.is_ok, server.attributes.get("error.type")) == (False, caught.value.code)
    assert caplog.text.count("the result cannot be sent") == 1


async def test_a_handlers_own_bad_call_fails_its_span(bus: covey.Connection, spans: InMemorySpanExporter) -> None:
    async def misuse() -> None:
        await bus.call("traced", "echo", unknown=1)

    async with bus.serve("failing", {"misuse": misuse}):
        with pytest.raises(covey.UpstreamError):
            await bus.call("failing", "misuse")
    assert [span.status.is_ok for span in spans.get_finished_spans()] == [False, False, False]


async def test_a_refused_send_fails_its_span(bus: covey.Connection, spans: InMemorySpanExporter) -> None:
    await bus.send("traced", "refuse", password="")
    await wait_until(lambda: len(spans.get_finished_spans()) == 2)
    assert not spans.get_finished_spans()[1].status.is_ok


@pytest.mark.parametrize(
    ("topic", "template"),
    [
        ("orders.7.paid", "orders.{id}.paid"),
        ("orders.order-1234.lines.2", "orders.{id}.lines.{id}"),
        ("users.0b9e5f0c-57c1-4a7e-9d3a-6f2c1e8b4d55", "users.{id}"),
        ("rooms/42/door", "rooms/{id}/door"),
        ("s3.v2.n12.ipv4", "s3.v2.n12.ipv4"),
    ],
)
async def test_a_spans_name_has_no_ids(
    bus: covey.Connection, spans: InMemorySpanExporter, topic: str, template: str
) -> None:
    async with bus.subscribe(topic) as events:
        await bus.publish(topic, 1)
        await anext(events)
    assert [span.name for span in spans.get_finished_spans()] == [f"send {template}", f"receive {template}"]
    for span in spans.get_finished_spans():
        assert span.attributes["messaging.destination.name"] == topic
        assert span.attributes.get("messaging.destination.template", topic) == template


async def test_a_service_can_have_an_id_but_a_method_cannot(bus: covey.Connection, spans: InMemorySpanExporter) -> None:
    async with bus.serve("worker.4711", {"sha256": lambda: None}):
        await bus.send("worker.4711", "sha256")
        await wait_until(lambda: len(spans.get_finished_spans()) == 2)
        await bus.call("worker.4711", "sha256")
    send, process, server, client = spans.get_finished_spans()
    assert (send.name, process.name) == ("send worker.{id}.sha256", "process worker.{id}.sha256")
    for span in (server, client):
        assert span.name == span.attributes["rpc.method"] == "worker.{id}/sha256"
        assert span.attributes["rpc.method_original"] == "worker.4711/sha256"


@pytest.fixture
def two_names(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(names, "MAX_NAMES", 2)
    monkeypatch.setattr(names, "_names_by_kind", defaultdict(set))


@pytest.mark.usefixtures("two_names")
async def test_the_number_of_names_is_limited(bus: covey.Connection, spans: InMemorySpanExporter) -> None:
    for user in ("ann", "bob", "cy", "ann"):
        await bus.publish(f"users.{user}", 1)
    assert [span.name for span in spans.get_finished_spans()] == [
        "send users.ann",
        "send users.bob",
        "send",
        "send users.ann",
    ]
    spans.clear()
    for user in ("ann", "bob", "cy"):
        with pytest.raises(covey.NoService):
            await bus.call(user, "greet")
    assert [span.name for span in spans.get_finished_spans()] == ["ann/greet", "bob/greet", "covey"]
    last = spans.get_finished_spans()[-1].attributes
    assert (last["rpc.method"], last["rpc.method_original"]) == ("_OTHER", "cy/greet")


async def test_suppressed_messages_have_no_spans(bus: covey.Connection, spans: InMemorySpanExporter) -> None:
    async with bus.subscribe("traced.quiet") as events:
        with attached(context.set_value("suppress_instrumentation", True)), covey.headers({"traceparent": TRACEPARENT}):
            assert await bus.call("traced", "echo") == {"traceparent": TRACEPARENT}
            await bus.publish("traced.quiet", 1)
            await anext(events)
    assert [span.kind.name for span in spans.get_finished_spans()] == ["SERVER"]


def test_an_exporter_that_uses_the_bus_makes_no_spans(shared: Cluster, spans: InMemorySpanExporter) -> None:
    class BusExporter(InMemorySpanExporter):
        def export(self, batch: object) -> None:
            bus.publish("traced.spans", 1)

    provider = TracerProvider(shutdown_on_exit=False)
    provider.add_span_processor(BatchSpanProcessor(BusExporter()))
    provider.get_tracer("test").start_span("GET").end()
    bus = covey.connect_sync(shared[1].state, middleware=["opentelemetry"])
    with bus, bus.subscribe("traced.spans") as events:
        provider.shutdown()
        assert not next(events).headers
    assert not spans.get_finished_spans()


async def test_baggage_follows_calls_until_a_handler_removes_it(bus: covey.Connection) -> None:
    with attached(baggage.set_baggage("user", "ann")):
        assert (await bus.call("traced", "relay"))["baggage"] == "user=ann"
        assert "baggage" not in await bus.call("traced", "relay", without="user")


async def test_an_event_carries_only_explicit_baggage(bus: covey.Connection, spans: InMemorySpanExporter) -> None:
    async with bus.subscribe("traced.done") as events:
        with attached(baggage.set_baggage("user", "ann")):
            await bus.call("traced", "announce", topic="traced.done")
            assert (await anext(events)).headers.keys() == {"traceparent"}
            by_name = {span.name: span for span in spans.get_finished_spans()}
            assert by_name["receive traced.done"].parent.span_id == by_name["send traced.done"].context.span_id
            with covey.headers({"baggage": "region=eu"}):
                await bus.publish("traced.done", 2)
            assert (await anext(events)).headers["baggage"] == "region=eu"


async def test_a_retained_event_adds_no_span_to_its_trace(bus: covey.Connection, spans: InMemorySpanExporter) -> None:
    await bus.publish("traced.retained", 1)
    await bus.call("bus", "ping")
    spans.clear()
    async with bus.subscribe("traced.retained") as events:
        event = await anext(events)
    assert event.welcome
    assert "traceparent" in event.headers
    assert not spans.get_finished_spans()


@pytest.mark.parametrize("size", [1500, 3000])
async def test_large_baggage_is_left_out(bus: covey.Connection, size: int) -> None:
    with attached(baggage.set_baggage("a", "x" * size, baggage.set_baggage("b", "x" * size))):
        assert (await bus.call("traced", "relay")).keys() == {"traceparent"}


async def test_a_call_without_space_for_the_context_succeeds(bus: covey.Connection) -> None:
    full = {str(number): "" for number in range(32)}
    with covey.headers(full):
        assert await bus.call("traced", "relay") == full


@pytest.mark.parametrize(("given", "is_continued"), [(TRACEPARENT, True), (f"bad-{TRACE_ID}", False)])
async def test_an_explicit_traceparent_is_used_if_valid(bus: covey.Connection, given: str, is_continued: bool) -> None:
    with covey.headers({"traceparent": given}):
        received = (await bus.call("traced", "relay"))["traceparent"]
    assert received != given
    assert (TRACE_ID in received) == is_continued


async def test_without_export_the_context_is_passed_on(bus: covey.Connection, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(middleware, "current_tracer", trace.NoOpTracer)
    assert await bus.call("traced", "relay") == {}
    with covey.headers({"traceparent": TRACEPARENT}):
        assert await bus.call("traced", "relay") == {"traceparent": TRACEPARENT}


@pytest.mark.parametrize(
    ("variables", "outcome"),
    [
        ("", "off"),
        ("TRACES_EXPORTER=otlp EXPORTER_OTLP_ENDPOINT=", "off"),
        ("EXPORTER_OTLP_METRICS_ENDPOINT=url", "off"),
        ("EXPORTER_OTLP_ENDPOINT=url", "on"),
        ("EXPORTER_OTLP_TRACES_ENDPOINT=url", "on"),
        ("EXPORTER_OTLP_ENDPOINT=url SDK_DISABLED=TRUE", "off"),
        ("EXPORTER_OTLP_ENDPOINT=url TRACES_EXPORTER=none", "off"),
        ("EXPORTER_OTLP_ENDPOINT=url TRACES_EXPORTER=zipkin", "warning"),
        ("EXPORTER_OTLP_ENDPOINT=url EXPORTER_OTLP_PROTOCOL=grpc", "warning"),
        ("EXPORTER_OTLP_ENDPOINT=url EXPORTER_OTLP_PROTOCOL=grpc EXPORTER_OTLP_TRACES_PROTOCOL=http/protobuf", "on"),
    ],
)
def test_export_needs_a_named_collector(
    variables: str, outcome: str, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    for assignment in variables.split():
        monkeypatch.setenv(*f"OTEL_{assignment}".split("="))
    assert export.is_export_configured() == (outcome == "on")
    assert ("no spans are exported" in caplog.text) == (outcome == "warning")


def run_program(shared: Cluster, code: str, collector: Receiver | None = None, **variables: str) -> None:
    environment = shared[1].environment | variables
    if collector is not None:
        environment["OTEL_EXPORTER_OTLP_ENDPOINT"] = collector.url
    command = [sys.executable, "-P", "-c", "import covey, os, sys\n" + dedent(code)]
    subprocess.run(command, env=environment, check=True, timeout=60)


def test_only_what_is_used_is_imported(shared: Cluster) -> None:
    code = """
        import covey.plugins.builtin.tracing
        covey.connect_sync().close()
        assert "opentelemetry" not in sys.modules
        covey.connect_sync(middleware=["opentelemetry"]).close()
        assert not {"opentelemetry.sdk", "opentelemetry.exporter"} & sys.modules.keys()
    """
    run_program(shared, code)


def test_each_span_goes_once_to_the_provider_of_its_process(shared: Cluster) -> None:
    """A parent and its forked child export at exit, and a provider that the program sets takes over."""
    code = """
        from covey.plugins.builtin.tracing import export
        from opentelemetry import trace
        from opentelemetry.sdk.trace import TracerProvider
        from opentelemetry.sdk.trace.export import SimpleSpanProcessor
        from opentelemetry.sdk.trace.export.in_memory_span_exporter import InMemorySpanExporter

        export.EXIT_TIMEOUT_SECONDS = 30  # The host may be busy.
        bus = covey.connect_sync(middleware=["opentelemetry"])
        bus.publish("traced.parent", 1)
        if not os.fork():
            bus.publish("traced.child", 1)
            sys.exit()
        assert os.wait()[1] == 0

        own = InMemorySpanExporter()
        trace.set_tracer_provider(TracerProvider())
        trace.get_tracer_provider().add_span_processor(SimpleSpanProcessor(own))
        with trace.get_tracer("program").start_as_current_span("GET"):
            bus.call("dcm", "local")
        call, request = own.get_finished_spans()
        assert call.parent == request.context
    """
    with http_receiver() as collector:
        run_program(shared, code, collector, OTEL_BSP_SCHEDULE_DELAY="600000")
    assert [span.name for span in read_spans(collector)] == ["send traced.child", "send traced.parent"]
    assert {span.host for span in read_spans(collector)} == {socket.gethostname()}


def test_the_programs_meter_provider_gets_durations(shared: Cluster) -> None:
    """The provider is set after connecting, and there is no tracer provider."""
    code = """
        import contextlib, threading, time
        from opentelemetry import metrics
        from opentelemetry.sdk.metrics import MeterProvider
        from opentelemetry.sdk.metrics.export import InMemoryMetricReader

        def find():
            raise covey.NotFound("no")

        reader = InMemoryMetricReader()
        handled = threading.Event()
        with covey.connect_sync(middleware=["opentelemetry"]) as bus:
            metrics.set_meter_provider(MeterProvider([reader]))
            with bus.serve("metered", {"find": find, "note": lambda: handled.set()}):
                start = time.perf_counter()
                with contextlib.suppress(covey.NotFound):
                    bus.call("metered", "find")
                elapsed = time.perf_counter() - start
                bus.send("metered", "note")
                handled.wait()
            for order in range(3):
                bus.publish(f"metered.{order}", 1)

        [scope] = reader.get_metrics_data().resource_metrics[0].scope_metrics
        assert {metric.unit for metric in scope.metrics} == {"s"}
        points = {metric.name: metric.data.data_points for metric in scope.metrics}
        [client] = points.pop("rpc.client.call.duration")
        [server] = points.pop("rpc.server.call.duration")
        [process] = points.pop("messaging.process.duration")
        send, publish = points.pop("messaging.client.operation.duration")
        assert not points
        assert 0 < server.sum < client.sum < elapsed
        assert client.explicit_bounds[0] == 0.005

        call = {"rpc.system.name": "covey", "rpc.method": "metered/find", "rpc.status_code": "core.not_found"}
        assert server.attributes == call
        assert client.attributes == call | {"error.type": "core.not_found"}
        for point in (send, process):
            assert point.attributes["messaging.destination.name"] == "metered.note"
        assert publish.count == 3
        assert publish.attributes["messaging.destination.template"] == "metered.{id}"
    """
    run_program(shared, code)


def test_a_copy_in_another_package_works_on_a_node(nodes: Callable[..., Cluster], tmp_path: Path) -> None:
    shutil.copytree(Path(middleware.__file__).parent, tmp_path / "acme_spans", ignore=lambda *_: ["__pycache__"])
    put_package(tmp_path, "acme-spans", {}, {})
    (tmp_path / "acme_spans-1.2.dist-info" / "entry_points.txt").write_text("[covey]\nspans = acme_spans\n")
    # The original would take precedence, so hide it with metadata of covey that lacks its entry point.
    put_package(tmp_path, "covey", {}, {})
    entry_points = distribution("covey").read_text("entry_points.txt").splitlines(keepends=True)
    others = "".join(line for line in entry_points if not line.startswith("opentelemetry"))
    (tmp_path / "covey-1.2.dist-info" / "entry_points.txt").write_text(others)
    tracers = "VALUE = [name for name in sys.modules if name.endswith(('tracing.export', 'spans.export'))]"
    put_component(tmp_path, "traced", source("traced", f"{tracers}\n{SERVE}"))

    with http_receiver() as collector:
        variables = {"OTEL_EXPORTER_OTLP_ENDPOINT": collector.url, "OTEL_BSP_SCHEDULE_DELAY": "10"}
        lab = nodes(1, "process", environment={"PYTHONPATH": str(tmp_path), **variables})
        lab[1].file.write_text(lab[1].file.read_text() + "middleware: [opentelemetry]\n")
        lab.up()
        assert lab[1].call("traced", "get") == ["acme_spans.export"]
        block_until(lambda: "traced/get" in [span.name for span in read_spans(collector)])


def test_a_hanging_collector_holds_up_neither_calls_nor_the_exit(shared: Cluster) -> None:
    code = """
        import atexit, signal
        with covey.connect_sync(middleware=["opentelemetry"]) as bus:
            for _ in range(50):
                bus.call("dcm", "local")
        atexit.register(signal.alarm, 25)  # The SDK alone would wait for 30 s.
    """
    small_queue = {"OTEL_BSP_MAX_QUEUE_SIZE": "4", "OTEL_BSP_MAX_EXPORT_BATCH_SIZE": "1"}
    released = threading.Event()
    with http_receiver() as collector:
        collector.respond = lambda _: released.wait()
        try:
            run_program(shared, code, collector, OTEL_EXPORTER_OTLP_TIMEOUT="600", **small_queue)
        finally:
            released.set()
    assert len(collector.requests) == 1


OWN_PROVIDER = """
        from opentelemetry import trace
        from opentelemetry.exporter.otlp.proto.http.trace_exporter import OTLPSpanExporter
        from opentelemetry.sdk.trace import TracerProvider
        from opentelemetry.sdk.trace.export import BatchSpanProcessor

        trace.set_tracer_provider(TracerProvider())
        trace.get_tracer_provider().add_span_processor(BatchSpanProcessor(OTLPSpanExporter()))
"""
both_providers = pytest.mark.parametrize("setup", ["", OWN_PROVIDER], ids=["fallback", "own"])


@both_providers
def test_closing_exports_the_last_spans(shared: Cluster, setup: str) -> None:
    """They include the span of a handler that the closing cancels. As under uvicorn, no exit hook runs."""
    code = """
        import asyncio, threading
        from covey.plugins.builtin.tracing import flush

        async def hang():
            started.set()
            await asyncio.Event().wait()

        flush.FLUSH_TIMEOUT_SECONDS = 30  # The host may be busy.
        started = threading.Event()
        name = f"closing.{os.getpid():03}"
        bus = covey.connect_sync(middleware=["opentelemetry"])
        service = bus.serve(name, {"hang": hang})
        service.__enter__()
        bus.send(name, "hang")
        started.wait()
        bus.close()
        os._exit(0)
    """
    with http_receiver() as collector:
        run_program(shared, setup + code, collector, OTEL_BSP_SCHEDULE_DELAY="600000")
    assert [span.name for span in read_spans(collector)] == ["send closing.{id}.hang", "process closing.{id}.hang"]


@both_providers
def test_a_hanging_collector_delays_only_the_first_close_which_warns(
    shared: Cluster, setup: str, capfd: pytest.CaptureFixture[str]
) -> None:
    code = """
        import threading
        for _ in range(5):
            with covey.connect_sync(middleware=["opentelemetry"]) as bus:
                bus.call("dcm", "local")
        assert [thread.name for thread in threading.enumerate()].count("covey-tracing-flush") == 1
        os._exit(0)
    """
    released = threading.Event()
    with http_receiver() as collector:
        collector.respond = lambda _: released.wait()
        try:
            run_program(shared, setup + code, collector, OTEL_EXPORTER_OTLP_TIMEOUT="600")
        finally:
            released.set()
    assert capfd.readouterr().err.count("the last spans were not exported within 1 s") == 1


def test_a_connection_can_be_closed_by_an_exit_hook(shared: Cluster, capfd: pytest.CaptureFixture[str]) -> None:
    code = """
        import atexit
        from covey.plugins.builtin.tracing import export, flush

        export.EXIT_TIMEOUT_SECONDS = flush.FLUSH_TIMEOUT_SECONDS = 30  # The host may be busy.
        bus = covey.connect_sync(middleware=["opentelemetry"])
        atexit.register(bus.close)
        bus.call("dcm", "local")
    """
    with http_receiver() as collector:
        run_program(shared, code, collector, OTEL_BSP_SCHEDULE_DELAY="600000")
    assert [span.name for span in read_spans(collector)] == ["dcm/local"]
    assert not capfd.readouterr().err


def test_a_plugin_exports_its_last_spans_when_it_stops(nodes: Callable[..., Cluster], tmp_path: Path) -> None:
    put_component(tmp_path, "traced", source("traced", f"VALUE = 1\n{SERVE}"))
    with http_receiver() as collector:
        variables = {"OTEL_EXPORTER_OTLP_ENDPOINT": collector.url, "OTEL_BSP_SCHEDULE_DELAY": "600000"}
        lab = nodes(1, "process", environment={"PYTHONPATH": str(tmp_path), **variables})
        lab[1].file.write_text(lab[1].file.read_text() + "middleware: [opentelemetry]\n")
        lab.up()
        lab[1].call("traced", "get")
        lab[1].stop()
        block_until(lambda: "traced/get" in [span.name for span in read_spans(collector)])


def test_failing_exports_are_logged_once(monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture) -> None:
    shutdowns = []
    monkeypatch.setattr(export, "_shut_down_at_exit", lambda shut_down, pid: shutdowns.append(shut_down))
    for name in export._EXPORT_LOGGERS:
        monkeypatch.setattr(logging.getLogger(name), "filters", [])
    monkeypatch.setenv("OTEL_BSP_MAX_EXPORT_BATCH_SIZE", "1")
    with http_receiver() as collector:
        collector.status = 404
        monkeypatch.setenv("OTEL_EXPORTER_OTLP_ENDPOINT", collector.url)
        tracer = export._ensure_fallback_provider.__wrapped__(0).get_tracer("test")
        for _ in range(5):
            tracer.start_span("call").end()
        shutdowns[0]()
    assert len(collector.requests) == 5
    assert caplog.text.count("Failed to export") == 1


def test_a_controllers_span_names_the_action_but_not_its_arguments(spans: InMemorySpanExporter) -> None:
    body = {"cls": "Box", "name": "Open", "arguments": {"Password": "swordfish"}}
    with middleware.OpenTelemetry().incoming(covey.Message("call", "controller.box.action", body=body)):
        pass
    [span] = spans.get_finished_spans()
    assert dict(span.attributes).items() >= {"covey.class": "Box", "covey.action": "Open"}.items()
    assert "swordfish" not in span.to_json()
