"""Filter and display options shared by `covey tap` and `covey tap read`."""

import functools
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, fields, replace
from typing import TYPE_CHECKING, Any, Literal

import click
from covey.cli.core.command_types import command_summary
from covey.cli.core.node_names import NODE
from covey.cli.core.options import DURATION, Converter, settings
from covey.cli.core.output import Fields, Stream, print_note
from covey.cli.core.session import print_local_result

from .model.routine import is_open_ended, is_terminal, long_polls_option, routine_option
from .model.window import Moment, MomentType
from .views.view import View

if TYPE_CHECKING:
    from covey.bus.capture.record import Record


class Sample(Converter):
    """Parses `1/N` into N."""

    name = "sample"

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> int:
        if isinstance(value, int):
            return value
        numerator, slash, number = str(value).partition("/")
        if (numerator, slash) != ("1", "/") or not number.isdecimal() or int(number) < 1:
            self.fail(f"invalid sampling rate {value!r}; use 1/N, e.g. 1/100", param, ctx)
        return int(number)


@dataclass(frozen=True)
class TapOptions:
    """The combined filter and the display options."""

    filter: str
    payload: bool
    count: int | None
    pairs: bool
    trace: str | None
    sample: int
    slower: float | None = None
    long_polls: bool = False
    routine: bool = False
    layout: Literal["brief", "wide"] | None = None
    since: Moment | None = None
    until: Moment | None = None

    @property
    def arguments(self) -> dict[str, Any]:
        """The arguments for `bus.tap_attach`."""
        arguments: dict[str, Any] = {"filter": self.filter, "payload": self.payload}
        if self.pairs:
            arguments["pairs"] = True
        if self.sample > 1:
            arguments["sample"] = self.sample
        if self.trace is not None:
            from .model.work import trace_arguments

            arguments |= trace_arguments(self.trace, self.filter)
        return arguments

    @property
    def asks_for_routine(self) -> bool:
        """Whether covey's own traffic is wanted: by --routine, or by a search that it may be the answer to."""
        from .filtering.filters import names_traffic

        return self.routine or self.slower is not None or self.trace is not None or names_traffic(self.filter)

    @property
    def tests_outcome(self) -> bool:
        """Whether the filter needs the brief view: single messages do not tell how a call or a job has ended."""
        from covey.config.expressions.expression import parse

        from .filtering.filters import OUTCOME, fields_of

        return bool(self.filter) and OUTCOME in fields_of(parse(self.filter))

    def view(self) -> View:
        """Return the selected view."""
        from .views.brief import BriefView
        from .views.brief_trace import BriefTraceView
        from .views.pairs import PairView
        from .views.trace import TraceView

        if self.layout == "wide" and self.tests_outcome:
            raise click.UsageError("a filter on `outcome` cannot be used with --wide; try --kind error")
        stream = Stream(settings())
        if self.layout and not settings().output:
            stream.output_format = "table"
        is_brief = self.layout == "brief" or self.tests_outcome or (not self.layout and is_terminal(stream))
        if self.trace is not None:
            folds = (is_brief or stream.output_format == "table") and not self.routine
            view_type = BriefTraceView if is_brief else TraceView
            return view_type(stream, self.payload, self.count, trace=self.trace, folds=folds)
        view: View
        if is_brief:
            view = BriefView(stream, self.payload, self.count, filter=self.filter)
            view.hides_routine = not self.asks_for_routine
        else:
            view = (PairView if self.pairs else View)(stream, self.payload, self.count)
        view.slower = self.slower or 0.0
        view.hides_call = self._hides_call
        return view

    def _hides_call(self, record: Record) -> bool:
        """Whether --slower leaves out a call: an open-ended one that neither --long-polls nor the filter asks for."""
        if self.slower is None or self.long_polls:
            return False
        return is_open_ended(record) and record.topic not in self.filter


def _complete_subcommand(context: click.Context, _: click.Parameter, prefix: str) -> list[Any]:
    """Complete subcommand names in the filter's position."""
    from click.shell_completion import CompletionItem

    verbs: dict[str, click.Command] = getattr(context.command, "verbs", {})
    return [
        CompletionItem(name, help=command_summary(command))
        for name, command in verbs.items()
        if name.startswith(prefix)
    ]


node_option = click.option(
    "--node", type=NODE, metavar="NODE|all", help="Node number or name, or all members (default: the local node)."
)

_KINDS = ["request", "reply", "error", "event", "control"]
_OPTIONS = [
    click.argument("filter", required=False, shell_complete=_complete_subcommand),
    click.option("--kind", type=click.Choice(_KINDS), multiple=True, metavar="KIND", help=f"{', '.join(_KINDS)}."),
    click.option("--topic", multiple=True, metavar="PATTERN", help="A method, topic or job, e.g. order or 'app.*'."),
    click.option("--source", multiple=True, metavar="PATTERN", help="The sender, e.g. shop or '*@n2'."),
    click.option("--destination", multiple=True, metavar="PATTERN", help="The recipient or queue, e.g. stock@n2."),
    click.option("--slower", type=DURATION, metavar="TIME", help="Only calls that took longer than TIME."),
    click.option("--trace", metavar="ID", help="A trace and its jobs, from all nodes. ID ends each line."),
    click.option("--since", type=MomentType(), help="Start at 15:27, an ISO time or an age such as 10m."),
    click.option("--until", type=MomentType(), help="End at such a time."),
    click.option("--count", type=click.IntRange(min=1), metavar="N", help="Stop after N lines."),
    click.option("--payload", is_flag=True, help="Also show headers, bodies and error messages (admin)."),
    click.option("--brief", "layout", flag_value="brief", help="One line per call, as on a terminal."),
    click.option("--wide", "layout", flag_value="wide", help="One line per message, with full ids."),
    click.option("--pairs", is_flag=True, help="Only calls, each with its response."),
    long_polls_option,
    routine_option,
    click.option("--sample", type=Sample(), default=1, metavar="1/N", help="Show one in N traces, each in full."),
    click.option("--explain", is_flag=True, help="Show where each part of the filter is evaluated, and exit."),
]


def with_tap_options(function: Callable[..., int]) -> Callable[..., int]:
    """Add the filter and display options to a command, which receives them as its first argument."""

    @functools.wraps(function)
    def wrapper(filter: str | None, kind: tuple[str, ...], explain: bool, **values: Any) -> int:
        patterns = {name: values.pop(name) for name in ("topic", "source", "destination")}
        options = TapOptions("", **{field.name: values.pop(field.name) for field in fields(TapOptions)[1:]})
        _refuse_conflicts(options, kind)
        pairs = options.pairs or options.slower is not None
        options = replace(options, filter=_combine_filters(filter, kind, patterns), pairs=pairs)
        return _explain_filter(options) if explain else function(options, **values)

    for option in reversed(_OPTIONS):
        wrapper = option(wrapper)
    return wrapper


def _refuse_conflicts(options: TapOptions, kinds: Sequence[str]) -> None:
    is_pairing = options.pairs or options.slower is not None
    pairing = "--pairs" if options.pairs else "--slower"
    if is_pairing and (unpaired := [name for name in kinds if name != "request"]):
        hint = f"{pairing} matches requests and adds their responses"
        raise click.UsageError(f"{pairing} cannot be used with --kind {unpaired[0]}: {hint}")
    if options.long_polls and options.slower is None:
        raise click.UsageError("--long-polls requires --slower")
    if options.trace == "":
        raise click.UsageError("--trace requires a trace id: see the end of a line of `covey tap`, or the log")
    if is_pairing and options.trace is not None:
        raise click.UsageError(f"{pairing} and --trace cannot be used together; a trace has the responses")


def _combine_filters(filter: str | None, kinds: Sequence[str], patterns: Mapping[str, Sequence[str]]) -> str:
    """Combine FILTER and the shortcut options into one expression, and print hints; raises BadExpression."""
    from .filtering.filters import compile_filter, filter_hints, is_pattern, pattern_hints, to_expression

    tests = {name: _compare(f"{name} =~", values) for name, values in patterns.items()}
    is_topic = filter is not None and is_pattern(filter)  # Checking it alone keeps error positions right.
    advice = [hint for values in patterns.values() for pattern in values for hint in pattern_hints(pattern)]
    for hint in [*advice, *filter_hints(filter or "")]:
        print_note(f"hint: {hint}")
    if filter and is_topic:
        tests["topic"].insert(0, to_expression(filter))
    parts = [_any_of(each) for each in (_compare("kind ==", kinds), *tests.values()) if each]
    if filter is not None and not is_topic:
        parts.append(f"({to_expression(filter)})" if parts else to_expression(filter))
    joined = " && ".join(parts)
    return compile_filter(joined).text if joined else ""


def _compare(comparison: str, values: Sequence[str]) -> list[str]:
    """Return a test for each value of an option."""
    from covey.config.expressions.expression import quote

    return [f"{comparison} {quote(value)}" for value in dict.fromkeys(values)]


def _any_of(tests: Sequence[str]) -> str:
    return tests[0] if len(tests) == 1 else f"({' || '.join(tests)})"


def _explain_filter(options: TapOptions) -> int:
    """Print where each part of the filter is evaluated."""
    from covey.bus.capture.tap import FIELDS, MESSAGE_FIELDS
    from covey.config.expressions.expression import format_expression, parse
    from covey.config.expressions.predicate import compile_predicate

    from .filtering.broker_filter import BrokerFilter
    from .filtering.filters import conjunction
    from .sources.selection import Selection

    upstream = Selection(options.arguments, View(Stream(settings(), needs_reader=False))).upstream
    sample = upstream.get("sample", 1)
    parts = [format_expression(part) for part in conjunction(parse(upstream["filter"]))] if upstream["filter"] else []
    by_envelope = [part for part in parts if compile_predicate(part, FIELDS).names <= set(MESSAGE_FIELDS)]
    by_message = [part for part in parts if part not in by_envelope]
    by_message += [f"trace {options.trace}"] if "trace" in upstream else []
    typed = [format_expression(part) for part in conjunction(parse(options.filter))] if options.filter else []
    in_client = [f"filtering on {part}" for part in typed if not BrokerFilter(part, {}).is_exact]
    in_client += [f"sampling 1 in {options.sample} traces"] if options.sample != sample else []
    in_client += ["pairing requests and responses"] if options.pairs else []
    in_client += ["building the trace tree"] if options.trace is not None else []
    in_client += ["decoding payloads"] if options.payload else []
    data = {
        "broker": {
            "by_header": by_envelope,
            "by_message": by_message,
            "sample": sample,
        },
        "here": in_client,
    }

    def render(_: Any) -> Iterator[Fields]:
        rows = [
            ("broker, per distinct envelope", " && ".join(by_envelope) or "no filter"),
            ("broker, per message", " && ".join(by_message) or "no filter"),
            ("broker, sampling", f"1 in {sample} traces" if sample > 1 else "all"),
            ("client", ", ".join([*in_client, "printing"])),
        ]
        yield Fields(rows)

    return print_local_result(data, render)
