"""`covey call`, `covey publish` and `covey subscribe`: the bus from a shell."""

from contextlib import closing
from typing import TYPE_CHECKING, Any

import click
from covey.bus.text.node_names import NodeFormatter
from covey.bus.text.timestamps import format_time
from covey.cli.core.body_arguments import parse_argument, parse_json, read_body
from covey.cli.core.command_types import standalone_command
from covey.cli.core.header_option import header_option, parse_pairs
from covey.cli.core.node_names import NODE
from covey.cli.core.options import settings
from covey.cli.core.output import (
    Block,
    Stream,
    binary_field,
    format_value,
    print_note,
    print_warning,
)
from covey.cli.core.session import Session, run_in_session, run_query
from covey.cli.core.waiting import confirm, yes_option
from covey.cli.tap.sources.brokers import fetch_names
from covey.errors import CoveyError, NoService, NoVerb, Timeout, UsageError

if TYPE_CHECKING:
    from covey.bus.rpc.events.subscription import Event, Subscription

LOSS_POLL_SECONDS = 0.5
"""How often `covey subscribe` looks for losses that no event follows."""

DURABLE_TIMEOUT_SECONDS = 30.0
"""The first durable event of a cluster has to wait for the queue component to start."""


@standalone_command(
    "call",
    examples=[
        "covey call registry describe",
        "covey call greeter greet name=world times=2 --node any",
        "covey call files read path=/srv/model.bin > model.bin",
        "covey call dcm version --node all",
        "covey call cache flush --label role=web",
        "covey call --like k3f9 item=coffee",
    ],
)
@click.argument("service", required=False, metavar="SERVICE")
@click.argument("verb", required=False, metavar="VERB")
@click.argument("pairs", nargs=-1, metavar="[NAME=VALUE]...")
@click.option("--node", type=NODE, metavar="N", help="Node name or number, `any` or `all` (default: this node).")
@click.option("--label", "labels", multiple=True, metavar="KEY=VALUE", help="Call the nodes with all these labels.")
@header_option
@click.option("--like", "trace", metavar="TRACE_ID", help="Repeat a call from the flight recorder (admin).")
@yes_option
def call(
    service: str | None,
    verb: str | None,
    pairs: tuple[str, ...],
    node: str | None,
    labels: tuple[str, ...],
    trace: str | None,
    yes: bool,
) -> int:
    """Call a method of a service and print the result.

    Each VALUE is passed as JSON if it is valid JSON, and as a string otherwise. To pass digits as a string, quote them:
    version='"1.10"'. A number for a `Decimal` is refused unless a float can hold it, so quote a long one too. The
    method `describe` lists a service's methods and their arguments.

    If the method returns a stream, each item is printed on a line as it arrives, and --timeout limits only the start.
    Items that are bytes are written to a pipe or a file unchanged. With -o json, each line is `{"item": ITEM}`.

    With --node all or --label, the nodes are called at the same time, and each one's result or error is printed. The
    exit code is then 1 if any node has failed, is down or has not responded by --timeout, and 4 if no node matches.

    --like repeats the call that began a trace of `covey tap`, on the same node and with the same headers. NAME=VALUE
    changes an argument; a string, bytes or a time keeps its type. Give SERVICE and VERB only to choose another call of
    the trace. The command shows the call and asks before it sends it, and refuses one that is redacted or truncated.

    With -o json, an error has `may_have_run`. It is false only if the method certainly did not start.
    """
    if labels and node not in (None, "all"):
        raise UsageError(f"--label cannot be combined with --node {node}")
    if trace is not None:
        words = [word for word in (service, verb, *pairs) if word is not None]
        return _call_like(trace, words, node, labels, yes)
    if service is None:
        raise click.UsageError("Missing argument 'SERVICE'.")
    if verb is None:
        raise _missing_verb_error(service)
    texts = parse_pairs(pairs, "argument")
    arguments = {name: parse_argument(text) for name, text in texts.items()}
    return _send_call(service, verb, arguments, texts, node, labels)


def _missing_verb_error(word: str) -> UsageError:
    """Explain a missing method, since the tap shows a call as the single word `SERVICE.VERB`."""
    service, _, verb = word.rpartition(".")
    if service:
        hint = f"the service and the method are two words: `covey call {service} {verb}`"
    else:
        hint = f"`covey call {word} describe` lists the methods"
    return UsageError("Missing argument 'VERB'.", hint)


def _call_like(trace: str, words: list[str], node: str | None, labels: tuple[str, ...], yes: bool) -> int:
    """Repeat a recorded call. `words` are the changed arguments, which may follow a service and a method."""
    from covey.bus.rpc.header_context import headers

    from .recorded_call import prepare_call

    if not trace or "=" in trace.partition(":")[0]:
        raise UsageError("--like requires a trace id", "it ends each line of `covey tap --last 10m`")
    method = None
    if words and "=" not in words[0]:
        if len(words) < 2 or "=" in words[1]:
            raise UsageError(f"expected NAME=VALUE, or SERVICE and VERB as two words, got {words[0]!r}")
        method = (words[0], words[1])
        words = words[2:]
    target = f"[{', '.join(labels)}]" if labels else node
    texts = parse_pairs(tuple(words), "argument")
    new = prepare_call(trace, method, texts, target)
    confirm("Send this call?", yes)
    with headers(new.headers):
        return _send_call(*new.method, new.arguments, texts, new.node, labels)


def _send_call(
    service: str, verb: str, arguments: dict[str, Any], texts: dict[str, str], node: str | None, labels: tuple[str, ...]
) -> int:
    """Send a call. `texts` has those of its arguments that the user has typed."""
    from .rounded_numbers import find_rounded_numbers

    rounded = find_rounded_numbers(texts, arguments)
    if labels or node == "all":
        from covey.cli.core.label_arguments import parse_labels

        from .many_nodes import call_nodes

        return call_nodes(service, verb, arguments, rounded, parse_labels(labels))
    return _call_node(service, verb, arguments, rounded, node)


def _call_node(service: str, verb: str, arguments: dict[str, Any], rounded: dict[str, str], node: str | None) -> int:
    """Call a method, print its result, and return the exit code.

    Set `may_have_run` on every CoveyError, so that a script knows whether it can safely repeat the call. It is False
    for an error while connecting, and True for an error while printing the result.
    """
    from .rounded_numbers import refuse_for_decimals

    may_have_run = False

    async def request(session: Session) -> Any:
        nonlocal may_have_run
        await refuse_for_decimals(session, service, verb, node, rounded)
        bus = session.bus
        cluster = bus.node.cluster_id if settings().cluster is not None else ""
        timeout = session.remaining_seconds
        may_have_run = True
        try:
            return await bus.call(service, verb, arguments, node=node, timeout=timeout, cluster=cluster)
        except CoveyError as error:
            may_have_run = error.may_have_run
            if isinstance(error, NoVerb) and "@" in service:  # Users copy SERVICE@NODE from the tap or `covey ping`.
                name, _, place = service.partition("@")
                error.hint = f"name the node separately: `covey call {name} {verb} --node {place}`"
            elif isinstance(error, NoService):
                from .service_hints import improve_hint

                await improve_hint(session, error, service, lambda name: f"use --node {name} or --node any")
            raise

    try:
        return run_query(request, _render)
    except CoveyError as error:
        error.failed_call = f"{service}.{verb}"
        error.may_have_run = may_have_run
        if may_have_run or not error.details.get("stream"):
            raise
    from .streams import print_stream

    return print_stream(service, verb, arguments, node)


def _render(result: Any) -> list[Block]:
    return [] if result is None else [result if isinstance(result, str) else format_value(result, indent=2)]


@standalone_command(
    "publish",
    examples=[
        "covey publish app.mode night",
        "covey publish app.load '[1, 5]' --json",
        "covey publish order.placed book --durable",
    ],
)
@click.argument("topic")
@click.argument("value", required=False)
@click.option("--json", "as_json", is_flag=True, help="Parse VALUE as JSON.")
@click.option("--durable", is_flag=True, help="First store it as a job in each queue that has subscribed to TOPIC.")
@click.option("--id", "event_id", metavar="ID", help="With --durable, skip the queues that have this event of TOPIC.")
@click.option("--key", metavar="KEY", help="With --durable, have each queue handle the events of KEY in order.")
@header_option
def publish(topic: str, value: str | None, as_json: bool, durable: bool, event_id: str | None, key: str | None) -> int:
    """Publish an event on this node.

    VALUE is a string unless --json is given, with a warning if it looks like JSON; `-` reads it from standard input.
    Without VALUE the body is null.
    The command returns once the broker has accepted the event, and requires the operator role or the topic in
    a grant's `topics`.
    """
    if "*" in topic:
        raise UsageError(f"cannot publish to the pattern {topic!r}", "name one topic, such as app.mode")
    if event_id is not None and not durable:
        raise click.UsageError("--id needs --durable")
    if key is not None and not durable:
        raise click.UsageError("--key needs --durable")
    body = read_body(value, as_json)

    async def send(session: Session) -> Any:
        from covey.bus.rpc.typed.interface import ping
        from covey.components.client.routine_calls import polling

        if not as_json and _looks_like_json(body):
            session.warnings.append(
                "VALUE looks like JSON, but was sent as a string; add --json to send what it encodes"
            )
        rejections: list[CoveyError] = []
        session.bus.on_rejected = rejections.append
        if durable:
            from covey.cli.queue.calls import publish_durably

            await publish_durably(session, topic, body, event_id, key)
        else:
            await session.bus.publish(topic, body)
        with polling(session.bus):
            await ping(session, "bus")  # A rejection would arrive before this response.
        if rejections and durable:
            session.warnings.append(f"the event is stored, but its plain copy was dropped: {rejections[0]}")
        elif rejections:
            raise rejections[0]
        return {"topic": topic}

    if durable:
        return run_query(send, lambda _: [], timeout=DURABLE_TIMEOUT_SECONDS)
    return run_query(send, lambda _: [])


def _looks_like_json(text: str | None) -> bool:
    """Whether --json would have turned a value into something other than a string."""
    try:
        return text is not None and not isinstance(parse_json(text), str)
    except UsageError:
        return False


@standalone_command("subscribe", examples=["covey subscribe 'app.*'", "covey subscribe app.mode --node n2 --count 1"])
@click.argument("pattern")
@click.option("--node", type=NODE, metavar="N", help="Node name or number, or `all` (default: this node).")
@click.option("--count", type=click.IntRange(1), metavar="N", help="Exit after N events.")
def subscribe(pattern: str, node: str | None, count: int | None) -> int:
    """Print the events of a topic, one per line.

    PATTERN is a topic, `name.*` for all topics below `name`, or `*`. Retained events come first. The command runs until
    Ctrl-C, --count events, or an explicit --timeout (exit code 7). It requires the operator role, or a grant
    whose `topics` cover PATTERN. Lost events, as with a slow reader, are counted in a warning on standard error.
    Values that were sent as secrets are redacted.
    """
    stream = Stream(settings())

    async def follow(session: Session) -> int:
        import asyncio
        import re
        import warnings

        from covey.bus.rpc.events.subscription import wildcard_hint

        if hint := wildcard_hint(pattern):
            print_note(hint)
            warnings.filterwarnings("ignore", re.escape(hint))
        node_names = NodeFormatter(await fetch_names(session))
        printed, timeout = 0, settings().timeout
        try:
            async with asyncio.timeout(timeout), session.bus.subscribe(pattern, node=node) as events:
                events.keeps_encoding = True
                stream.print_status(f"subscribed to {pattern}; press Ctrl-C to stop")
                with closing(_LossWarnings(events)) as losses:
                    async for event in events:
                        losses.print_new()
                        _print_event(stream, event, node_names)
                        printed += 1
                        if printed == count:
                            break
        except TimeoutError:
            raise Timeout(f"stopped after {timeout:g} s; events received: {printed}") from None
        return 0

    return run_in_session(follow, endless=True)


def _print_event(stream: Stream, event: Event, node_names: NodeFormatter) -> None:
    from covey.bus.values.secret_values import decode_redacted
    from covey.cli.tap.views.view import format_headers
    from msgspec.structs import asdict

    body = decode_redacted(event.encoded_body)
    remark = f"  ({event.missed} missed)" if event.missed else "  (retained)" if event.welcome else ""
    text = f"{event.topic}  {node_names.address(event.source)}  {format_value(body)}{remark}"
    line = asdict(event) | {"body": body} | binary_field("body", body)
    del line["at"], line["encoded_body"]
    line["published_at"] = format_time(event.published_at)
    if headers := dict(line.pop("headers")):
        line["headers"] = headers
        text += f"  {format_headers(headers)}"
    stream.line(line, text)


class _LossWarnings:
    """Warns of a subscription's losses: on request, at intervals, and when it is closed."""

    def __init__(self, events: Subscription) -> None:
        self._events = events
        self._reported = 0
        self._poll()

    def print_new(self) -> None:
        """Print the total if it has grown."""
        if self._events.missed > self._reported:
            self._reported = self._events.missed
            estimate = "" if self._events.missed_is_exact else " (estimated)"
            print_warning(f"events missed so far: {self._reported}{estimate}")

    def close(self) -> None:
        """Print the last losses."""
        self._timer.cancel()
        self.print_new()

    def _poll(self) -> None:
        import asyncio

        self.print_new()
        self._timer = asyncio.get_running_loop().call_later(LOSS_POLL_SECONDS, self._poll)
