"""`covey tap` and its subcommands."""

import math
import re
import time
from contextlib import ExitStack
from pathlib import Path
from typing import Any

import click
from click.core import ParameterSource
from covey.cli.core.command_types import Command, command_summary, standalone_command
from covey.cli.core.node_names import NODE
from covey.cli.core.options import DURATION, GlobalOption, settings
from covey.cli.core.output import Stream, print_note
from covey.cli.core.session import Session, print_local_result, run_in_session
from covey.config.fields.quantity_text import parse_bytes, parse_seconds
from covey.config.hints.suggestions import closest_match
from covey.errors import Refused

from .latency import hist
from .model.routine import is_terminal
from .model.window import WHOLE_HISTORY_SECONDS, Window, live_window, recorded_window
from .options import TapOptions, node_option, with_tap_options
from .views.view import View

SINCE_MARGIN_SECONDS = 60.0
"""A broker looks back from when the tap attaches, by its own clock. So --since asks for this much more."""

RECORDING_BUFFER_BYTES = 64 * 1024 * 1024
"""Default for --buffer with --write."""


class TapCommand(Command):
    """A command whose first argument is either a subcommand or a filter."""

    def __init__(self, *args: Any, **kwargs: Any) -> None:
        super().__init__(*args, **kwargs)
        self.verbs = {"read": read, "play": play, "snap": snap, "hist": hist, "dissector": dissector}

    def route(self, name: str, arguments: list[str]) -> tuple[click.Command, str, list[str]]:
        index = self._first_argument_index(arguments)
        word = arguments[index] if index < len(arguments) else ""
        if word in self.verbs:
            return self.verbs[word], f"{name} {word}", arguments[:index] + arguments[index + 1 :]
        return self, name, arguments

    def make_context(
        self, info_name: str | None, args: list[str], parent: click.Context | None = None, **extra: Any
    ) -> click.Context:
        command, name, args = self.route(info_name or "tap", args)
        word = "".join(args[self._first_argument_index(args) :][:1])
        if command is self and word.isidentifier() and (similar := closest_match(word, self.verbs)):
            print_note(f"hint: {word!r} is taken as a service's name. Did you mean the command {similar}?")
        make = super().make_context if command is self else command.make_context
        return make(name, args, parent, **extra)

    def _first_argument_index(self, args: list[str]) -> int:
        """Return the index of the first argument after any global options."""
        common = {name for option in self.params if isinstance(option, GlobalOption) for name in option.opts}
        index = 0
        while index < len(args) and args[index].partition("=")[0] in common:
            index += 1 if "=" in args[index] else 2
        return index

    def format_options(self, ctx: click.Context, formatter: click.HelpFormatter) -> None:
        super().format_options(ctx, formatter)
        with formatter.section("Commands"):
            formatter.write_dl(
                [(f"{ctx.command_path} {name}", command_summary(command)) for name, command in self.verbs.items()]
            )


def _parse_segment_limit(text: str) -> tuple[float, float]:
    """Parse a segment limit such as `100MB` or `1h` into `(bytes, seconds)`."""
    if (size := parse_bytes(text)) is not None:
        return float(size), math.inf
    if (seconds := parse_seconds(text)) is None:
        raise click.BadParameter(f"{text!r} is not a size or duration; use e.g. 100MB or 1h")
    return math.inf, seconds


def _parse_buffer_size(text: str) -> int:
    """Parse a size such as `64MB` into bytes, within the limits of a broker."""
    from covey.bus.capture.tap import MAX_BUFFER_BYTES, MIN_BUFFER_BYTES

    size = parse_bytes(text)
    if size is None or not MIN_BUFFER_BYTES <= size <= MAX_BUFFER_BYTES:
        raise click.BadParameter(f"{text!r} is not a size from 1kB to {MAX_BUFFER_BYTES >> 30}GiB; use e.g. 64MB")
    return int(size)


duration_option = click.option(
    "--for", "duration", type=DURATION, metavar="TIME", help="Stop after this time, e.g. 5s."
)
segment_option = click.option(
    "--segment",
    type=_parse_segment_limit,
    multiple=True,
    metavar="SIZE|TIME",
    help="Start a new file at this size or age, e.g. 100MB or 1h.",
)


@standalone_command(
    "read",
    examples=[
        "covey tap read incident.pcapng",
        "covey tap read incident.pcapng 'size > 10kB' --payload",
        "covey tap read day.pcapng --since 14:05 --until 14:10 --node n2",
        "cat day.pcapng day-2.pcapng | covey tap read - --pairs",
    ],
)
@click.argument("file")
@with_tap_options
@click.option("--node", metavar="NODE|all", help="Show what this recorded node saw (default: all).")
@click.option("--last", type=DURATION, metavar="TIME", help="Show only the end of the recording, e.g. its last 5m.")
@duration_option
def read(options: TapOptions, file: str, node: str | None, last: float | None, duration: float | None) -> int:
    """Show a recording made by `covey tap --write` or `covey tap snap`.

    Takes the same filters as `covey tap`. Use - to read standard input. Segments can be read individually or
    concatenated, and also open in Wireshark. Does not need a running node.
    """
    from .near_misses import RecordingMisses
    from .sources.recordings import recorded_period, rereadable, show_recording

    _refuse_two_starts(options, last)
    node = None if node == "all" else node
    view = options.view()
    with ExitStack() as stack:
        recorded = Window()
        has_time_of_day = not all(isinstance(moment, float | None) for moment in (options.since, options.until))
        if has_time_of_day or last is not None or duration is not None:
            file = stack.enter_context(rereadable(file))
            recorded = recorded_period(file)
        window = recorded_window(options.since if last is None else recorded.until - last, options.until, recorded)
        if duration is not None:
            window = Window(window.since, min(window.until, max(window.since, recorded.since) + duration))
        view.window = window
        misses = RecordingMisses(options.filter, view, node)
        show_recording(file, options.arguments, view, node, misses.observe)
    if view.found_nothing and options.trace is None:
        for hint in misses.hints():
            view.warn(hint)
    return 0


def _refuse_two_starts(options: TapOptions, last: float | None) -> None:
    if options.since is not None and last is not None:
        raise click.UsageError("--since and --last cannot be used together")


def _parse_speed(text: str) -> float:
    """Parse a speed factor such as `10x` or `10`."""
    match = re.fullmatch(r"(\d+(?:\.\d+)?)x?", text)
    if match is None or not float(match[1]):
        raise click.BadParameter(f"invalid speed {text!r}; use a positive factor such as 10x or 0.5x")
    return float(match[1])


@standalone_command(
    "play",
    examples=[
        "covey tap play incident.pcapng --speed 10x",
        "covey tap play incident.pcapng -- python alarms.py",
        "covey tap play incident.pcapng --calls --import prices.yaml --ignore created_at -- covey run shop:app",
        "covey tap play incident.pcapng -s 'topic =~ \"app.*\"' --into n2",
    ],
)
@click.argument("file")
@click.argument("program", metavar="[-- PROGRAM …]", nargs=-1, type=click.UNPROCESSED)
@click.option(
    "-s", "--select", default="", metavar="EXPR", help="Replay only messages that match this `covey tap` filter."
)
@click.option(
    "--speed", type=_parse_speed, default="1x", show_default=True, metavar="Nx", help="Playback speed factor."
)
@click.option(
    "--from",
    "node",
    metavar="NODE",
    help="Replay what this recorded node saw (default: the first, or with --calls all).",
)
@click.option("--into", type=NODE, metavar="NODE", help="Publish the events on this running node.")
@click.option("--calls", is_flag=True, help="Also repeat the calls to PROGRAM and its jobs, and compare the replies.")
@click.option(
    "--ignore",
    multiple=True,
    metavar="FIELD",
    help="Do not compare the fields of this name at any depth, or the one with this path, such as reply.meta.id.",
)
@click.option("--import", "export", metavar="FILE", help="Load this `covey registry export` before PROGRAM starts.")
def play(
    file: str,
    program: tuple[str, ...],
    select: str,
    speed: float,
    node: str | None,
    into: str | None,
    calls: bool,
    ignore: tuple[str, ...],
    export: str | None,
) -> int:
    """Replay a recording to a program, or its events on a node.

    PROGRAM runs on a throw-away node, which COVEY_STATE names. Only the node is temporary: the program's own files,
    databases and network connections are real. It gets the events in their original order and timing, durable ones as
    such, and then `replay.end`. Once it is idle, it gets SIGTERM, unless it has subscribed to that event. The command
    returns its exit code.

    --calls also repeats the recorded calls to its services, one at a time, and adds the jobs of its queues. There are
    no pauses unless --speed is given. What the program itself has sent is not repeated, and a call with a redacted or
    truncated value is skipped and counted. Calls never go to a real node.

    With --calls, the exit code is 1 if a reply, an error or a stream's length differs; if an attempt at a job, or the
    handler of an event or a one-way request, fails as it did not in the recording; or if the program exits before the
    end, or must be killed. It is 5 if nothing can be repeated, and 7 if the program does not start or answer in time,
    or stays busy.

    --into publishes the events on a running node with the source replay@NODE, and requires the admin role. It skips
    the topics of components, because the cluster would act on them, and fails unless it has skipped only covey's own
    events and published others. A durable event is replayed as a plain one, so it adds no job.

    Without PROGRAM and --into, the events are only printed. Use - as FILE to read standard input.
    """
    if program and into is not None:
        raise click.UsageError("PROGRAM and --into cannot be used together")
    if not program and (calls or export is not None):
        raise click.UsageError("--calls and --import need a PROGRAM after --; they never use a running node")
    if ignore and not calls:
        raise click.UsageError("--ignore requires --calls")
    if file == export == "-":
        raise click.UsageError("standard input can be used only once")
    from .filtering import filters
    from .sources import replay
    from .sources.recordings import read_messages

    for hint in filters.filter_hints(select):
        print_note(f"hint: {hint}")
    select = filters.to_expression(select)
    if program:
        from .replay.run import play_to_program

        if calls and click.get_current_context().get_parameter_source("speed") is ParameterSource.DEFAULT:
            speed = math.inf
        return play_to_program(file, program, select, speed, node, calls=calls, ignored=ignore, export=export)
    player = replay.Player(read_messages(file), View(Stream(settings()), True), select, speed, node)
    if into is None:
        import asyncio

        from covey.cli.core.closed_pipe import until_stdout_closes

        return asyncio.run(until_stdout_closes(replay.show_events(player), settings()))

    async def publish(session: Session) -> int:
        await replay.play_on_node(session, into, player)
        return 0

    return run_in_session(publish, endless=True)


@standalone_command("snap", examples=["covey tap snap", "covey tap snap incident.pcapng --last 5m --node all"])
@click.argument("file", metavar="[FILE.pcapng]", required=False)
@click.option("--last", type=DURATION, default="5m", metavar="TIME", help="How far to look back (default: 5m).")
@node_option
def snap(file: str | None, last: float, node: str | None) -> int:
    """Save the recent messages in a broker's flight recorder to a file.

    The flight recorder is an always-on 8 MiB memory buffer. Routine traffic does not displace other messages in it.
    FILE defaults to a timestamped name; view it with `covey tap read`. Requires the admin role.
    """
    if file is None:
        file = time.strftime("covey-%Y%m%d-%H%M%S.pcapng")
    return _run_capture(_recording_view(file, (), None), {"payload": True, "last": last}, node, None)


@standalone_command(
    "dissector",
    examples=[
        "covey tap dissector > covey.lua",
        "tshark -X lua_script:covey.lua -r today.pcapng",
    ],
)
def dissector() -> int:
    """Print the Wireshark dissector for covey recordings.

    Save it in Wireshark's personal Lua plugin directory (~/.local/lib/wireshark/plugins on Linux; see Help > About
    Wireshark > Folders). You can then use display filters such as:

    \b
    covey.kind == "error"
    covey.topic contains "registry"
    covey.body == "key: /app/greeting"
    covey.header == "tenant: a"

    Regenerate it after upgrading covey. Recent Wireshark versions do not run Lua scripts as root. Does not need a
    running node.
    """
    from .dissector import script

    return print_local_result(script(), lambda text: [text.rstrip("\n")])


@click.command(
    "tap",
    cls=TapCommand,
    examples=[
        "covey tap",
        "covey tap --kind error --last 5m --node all",
        "covey tap --slower 500ms --last 5m --node all",
        "covey tap --trace k3f9 --payload",
        "covey tap --source shop --destination stock --since 15:20",
        "covey tap --topic 'job 5e1a' --last 1h --node all",
        "covey tap 'topic =~ \"app.*\" && body.level > 2' --payload",
        "covey tap --write today.pcapng --segment 100MB --for 8h",
    ],
    short_help="Capture, record and replay bus traffic.",
)
@with_tap_options
@node_option
@duration_option
@click.option("--last", type=DURATION, metavar="TIME", help="Show past messages instead, e.g. the last 5m.")
@click.option("--write", metavar="FILE.pcapng", help="Record to a file instead of printing.")
@segment_option
@click.option(
    "--buffer",
    type=_parse_buffer_size,
    metavar="SIZE",
    help="The broker's buffer for a burst, e.g. 64MB (the default with --write).",
)
def command(
    options: TapOptions,
    node: str | None,
    duration: float | None,
    last: float | None,
    write: str | None,
    segment: tuple[tuple[float, float], ...],
    buffer: int | None,
) -> int:
    """Show what programs do on the bus: calls, events and jobs, live or afterwards.

    \b
    time          sender > recipient   what       outcome        took  trace
    15:27:55.901  client-9 > shop      order      ok            12 ms  k3f9
    15:27:55.903  shop > stock@n2      reserve    core.internal  4 ms  k3f9
    15:27:56.157  client-9 > mail      job 5e1a   added                x2d8

    \b
    What has failed?     covey tap --last 10m --node all --kind error
    What was slow?       covey tap --last 10m --node all --slower 500ms
    Why, and for whom?   covey tap --trace k3f9 --payload

    Without --last or --since, it follows this node until Ctrl-C. covey's own steps are only counted, unless they fail.
    Jobs and bodies need the admin role. A pipe gets single messages as JSON; add --brief for these lines, or
    --brief -o json for an object per line. Losses are reported on standard error.

    A line's sender, recipient, `what` and trace work in filters, and a name without @NODE means any node. FILTER is a
    service's name, a topic pattern, or an expression over kind, topic, source, destination, direction, outcome, cause
    (the trace id), id, size, body and headers, with == != < <= > >=, =~ (glob), like (SQL pattern), in (list), &&, ||
    and !. All filters must match; a repeated option means any of its values.
    """
    _refuse_two_starts(options, last)
    arguments = options.arguments
    now = time.time()
    window = live_window(options.since, options.until, now)
    if options.since is not None:
        if window.since > now:
            raise click.UsageError("--since is in the future")
        last = now - window.since + SINCE_MARGIN_SECONDS
    if options.trace is not None:
        node = node or "all"
    if options.trace is not None or window.until <= now:
        last = last or WHOLE_HISTORY_SECONDS
    if last is None and math.isfinite(window.until):
        duration = min(duration or math.inf, window.until - now)
    if last is not None:
        arguments["last"] = last
    elif buffer is not None:
        from covey.bus.capture.tap import MAX_LEASE_SECONDS

        arguments |= {"buffer": buffer, "lease": MAX_LEASE_SECONDS}  # A blocked pipe also stops the fetches.
    elif write is not None:
        arguments["buffer"] = RECORDING_BUFFER_BYTES
    if write is None:
        if segment:
            raise click.UsageError("--segment requires --write FILE.pcapng")
        view = options.view()
        view.hides_routine |= is_terminal(view.stream) and not options.asks_for_routine
    elif options.pairs or options.trace is not None or options.tests_outcome:
        raise click.UsageError(
            "`outcome`, --pairs, --slower and --trace cannot be used with --write; pass them to `covey tap read`"
        )
    else:
        view = _recording_view(write, segment, options.count)
        arguments["payload"] = True
    view.window = window
    return _run_capture(view, arguments, node, duration, explains=options.trace is None)


def _recording_view(file: str, limits: tuple[tuple[float, float], ...], count: int | None) -> View:
    """Return a view that records to `file` and rotates it at the given limits."""
    from covey.bus.capture.capture_file import Segments

    from .sources.recordings import RecordingView

    if file == "-":
        raise click.UsageError("a recording cannot go to standard output; pass a file name, or use -o json")
    if Path(file).exists():
        raise Refused(f"{file} already exists", "recordings are never overwritten; choose another file")
    max_bytes, max_seconds = map(min, zip((math.inf, math.inf), *limits, strict=True))
    stream = Stream(settings(), needs_reader=False)
    return RecordingView(Segments(Path(file), max_bytes, max_seconds), stream, False, count)


def _run_capture(
    view: View, arguments: dict[str, Any], node: str | None, duration: float | None, *, explains: bool = False
) -> int:
    """Run a capture. If it `explains` and nothing has matched, say what has come close."""

    async def watch(session: Session) -> int:
        from .near_misses import explain_empty_capture
        from .sources.capture import Capture

        capture = Capture(session, view, arguments)
        started_at = time.monotonic()
        exit_code = await capture.run(node, duration)
        if explains and view.found_nothing and not exit_code:
            await explain_empty_capture(capture, node, started_at)
        return exit_code

    return run_in_session(watch, endless=True)
