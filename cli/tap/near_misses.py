"""Says why a filter has matched nothing: what came closest to it, or on which node to look."""

import asyncio
import math
import time
from collections.abc import Callable, Mapping
from contextlib import suppress
from difflib import SequenceMatcher
from typing import Any

from covey.bus.capture.record import CapturedMessage, Record
from covey.bus.text.control_characters import one_line
from covey.bus.text.timestamps import format_time
from covey.cli.core.options import Settings
from covey.cli.core.output import Stream, truncate
from covey.cli.core.session import Session
from covey.config.expressions.expression import format_expression, parse
from covey.config.hints.suggestions import format_some
from covey.errors import CoveyError

from .filtering.criteria import Criteria
from .filtering.filters import conjunction, reads_payload
from .model.jobs import JOB_TOPICS
from .model.payload import Payloads
from .model.routine import is_routine
from .model.shown_names import ShownNames
from .model.window import Window
from .sources.capture import Capture
from .views.view import View

MAX_SAMPLES = 2000
"""Messages that are compared with the filter. No two have the same kind, topic and addresses."""

MAX_COMPARED_CHARACTERS = 100
SEARCH_SECONDS = 2.0
"""How long each of the two searches in the flight recorders may take."""


class NearMisses:
    """Keeps a sample of the messages that have passed, to find the one that is closest to a filter."""

    def __init__(self, filter: str, view: View) -> None:
        self._view = view
        self._names = ShownNames(view.processes, view.node_names)
        parts = conjunction(parse(filter)) if filter else ()
        self._parts = {text: Criteria(text, self._names) for text in map(format_expression, parts)}
        self._has_payloads = bool(filter) and reads_payload(parse(filter))
        self._samples: dict[tuple[str, ...], Record] = {}
        self._has_jobs = False

    @property
    def is_comparable(self) -> bool:
        """Whether the filter has a name or a payload that a message can be close to."""
        return self._has_payloads or any(part.name_tests for part in self._parts.values())

    def add(self, record: Record) -> None:
        self._has_jobs |= record.topic in JOB_TOPICS
        key = (record.kind, record.topic, record.source, record.destination)
        if key in self._samples or is_routine(record):
            return
        self._samples[key] = record
        if len(self._samples) > MAX_SAMPLES:
            del self._samples[next(iter(self._samples))]

    def hints(self) -> list[str]:
        """Return the lines that say what to try instead."""
        hints = self._describe_closest()
        if self._has_jobs and not self._view.filters_calls:
            hints.append("hint: jobs and their queues have lines only with --brief")
        return hints

    def _describe_closest(self) -> list[str]:
        """Return the lines that describe the closest message, and the parts of the filter that it fails."""
        if not self._samples or not self.is_comparable:
            return []
        record = max(reversed(self._samples.values()), key=self._closeness)
        failed = [text for text, part in self._parts.items() if not part.matches(record)]
        if not failed:
            return []
        addresses = [self._view.processes.label(address) for address in (record.source, record.destination) if address]
        route = " > ".join(map(self._view.node_names.address, addresses))
        hints = [f"hint: the closest message is the {record.kind} {record.topic} ({route})"]
        if self._has_payloads and record.body is not None:
            body = Payloads(self._view.node_names).read(record)
            hints.append(
                f"  its body is {'the string ' if isinstance(body.data, str) else ''}{truncate(body.text, 200)}"
            )
        return [one_line(hint) for hint in (*hints, f"  it fails {' && '.join(failed)}")]

    def _closeness(self, record: Record) -> tuple[float, bool, bool]:
        """Rate a message: 1 for each part that it matches, and less for a similar name. Programs' requests win ties."""
        score = 0.0
        for part in self._parts.values():
            if part.matches(record):
                score += 1
                continue
            pairs = [
                (pattern.replace("*", ""), name[:MAX_COMPARED_CHARACTERS])
                for test in part.name_tests
                for pattern in test.patterns
                for name in self._names.of(record, test.field)
            ]
            score += max((SequenceMatcher(None, *pair).ratio() for pair in pairs), default=0.0)
        if self._has_payloads:
            score += self._count_mentioned_words(record) / 100
        return score, not self._view.processes.is_component(record.source), record.kind in ("request", "event")

    def _count_mentioned_words(self, record: Record) -> int:
        """Count the words of the filter that occur in a body, such as the field's name in a string of JSON."""
        words = {word for text in self._parts for word in text.replace(".", " ").split() if word.isidentifier()}
        return sum(word.encode() in bytes(record.body or b"") for word in words - {"body"})


class RecordingMisses:
    """Observes a recording's messages until one is shown, to say why none was."""

    def __init__(self, filter: str, view: View, node: str | None) -> None:
        self._view = view
        self._node = node
        self._misses = NearMisses(filter, view)
        self._criteria = Criteria(filter, ShownNames(view.processes, view.node_names))
        self._period = Window(math.inf, -math.inf)
        self._matching_nodes: set[str] = set()

    def observe(self, message: CapturedMessage) -> None:
        view = self._view
        if view.lines:
            return
        self._period = Window(min(self._period.since, message.at), max(self._period.until, message.at))
        if message.at not in view.window:
            return
        name = view.node_names.node(message.node)
        if self._node in (None, name, str(message.node)):
            for record in message.records if self._misses.is_comparable else ():
                self._misses.add(record)
        elif name not in self._matching_nodes and any(map(self._criteria.matches, message.records)):
            self._matching_nodes.add(name)

    def hints(self) -> list[str]:
        if self._matching_nodes:
            return [_format_node_hint(sorted(self._matching_nodes))]
        hints = self._misses.hints()
        if not self._view.window.is_unlimited and math.isfinite(self._period.since):
            since, until = (format_time(at, "seconds") for at in (self._period.since, self._period.until))
            hints.append(f"hint: the recording runs from {since} to {until}")
        return hints


def _format_node_hint(names: list[str]) -> str:
    return f"hint: there are matches on {format_some(names)}; use --node {names[0]} or --node all"


class _Search(View):
    """Passes messages to a function, and prints nothing."""

    def __init__(self, original: View, take: Callable[[Record], None]) -> None:
        super().__init__(Stream(Settings(output="json")))
        self.processes = original.processes
        self.window = original.window
        self._take = take

    def take(self, record: Record) -> None:
        self._take(record)

    def warn(self, text: str) -> None:
        pass

    def end(self) -> None:
        pass


async def explain_empty_capture(capture: Capture, node: str | None, started_at: float) -> None:
    """Search the flight recorders for the period of a capture that has matched nothing, and print hints."""
    view, session = capture.view, capture.session
    filter = capture.arguments.get("filter", "")
    if not filter:
        return
    last = capture.arguments.get("last", 0.0) + time.monotonic() - started_at
    other_nodes = view.node_names.names.keys() - {tap.node for tap in capture.taps}
    if other_nodes and node != "all":
        if view.stream.output_format != "table":  # A script that polls must not put a tap on every node.
            view.warn("hint: nothing matched on this node; --node all also looks at the others")
        elif names := await _find_nodes(session, view, {"filter": filter, "last": last}, other_nodes):
            view.warn(_format_node_hint(names))
            return
    misses = NearMisses(filter, view)
    if misses.is_comparable:
        arguments = {"payload": reads_payload(parse(filter)), "last": last}
        await _search(session, _Search(view, misses.add), arguments, node)
        for hint in misses.hints():
            view.warn(hint)


async def _find_nodes(session: Session, view: View, arguments: Mapping[str, Any], nodes: set[int]) -> list[str]:
    """Return the names of those `nodes` on which the tap `arguments` select something that the view would show."""
    found = set()

    def note(record: Record) -> None:
        if not (view.hides_routine and is_routine(record)):
            found.add(record.node)

    await _search(session, _Search(view, note), arguments, "all")
    return [view.node_names.node(number) for number in sorted(found & nodes)]


async def _search(session: Session, view: View, arguments: Mapping[str, Any], node: str | None) -> None:
    """Feed a view from the flight recorders. A hint is not worth a failure or a long wait."""
    capture = Capture(session, view, arguments)
    with suppress(CoveyError, TimeoutError):
        async with asyncio.timeout(SEARCH_SECONDS):
            await capture.attach(node)
        asyncio.get_running_loop().call_later(SEARCH_SECONDS, capture.stop_requested.set)
        await capture.follow(on_error=lambda _: None)
