"""The `covey top` command and its plain-text output."""

import sys

import click
from covey.cli.core.command_types import standalone_command
from covey.cli.core.options import DURATION, settings
from covey.cli.core.output import Stream, print_blocks, print_note
from covey.cli.core.session import Session, run_in_session
from covey.cli.tap.model.routine import is_terminal, long_polls_option, routine_option
from covey.config.hints.install_hints import install_hint, requirements_of

from .sampling import LiveSampler, SampleSource
from .tables import render_sample


@standalone_command(
    "top", examples=["covey top", "covey top --count 1", "covey top --recording incident.pcapng --every 5s"]
)
@click.option("--every", type=DURATION, default="1s", show_default=True, metavar="TIME", help="Sampling interval.")
@click.option("--count", type=click.IntRange(min=1), metavar="N", help="Print N samples as plain output and exit.")
@click.option("--recording", metavar="FILE", help="Read a `covey tap` recording; - for stdin.")
@long_polls_option
@routine_option
def command(every: float, count: int | None, recording: str | None, long_polls: bool, routine: bool) -> int:
    """Monitor cluster state, queues, and this node's requests, links and resource changes.

    Shows the request rate and latency of each RPC method since the previous sample. On a terminal, covey's routine
    requests and those of `top` itself are hidden unless they fail. Press `p` to pause, `/` to filter and `q` or Ctrl-C
    to quit. Tab selects the next table, and the arrow keys scroll it.

    The screen lists the resources that have changed. A filter finds the others too, and shows all of their attributes.

    Failover services are shown as in `covey failover ls`, each with its node and the reason for its state. Job queues
    are shown as in `covey queue ls`, but not in JSON or YAML.

    The links to other nodes are shown as in `covey bus status`, with the events and calls that fill them.

    The interactive screen requires the library textual. Without it, or with --count,
    samples are printed as text, or as NDJSON in a pipe.

    --recording shows the first node in a recording and does not need a running node. Each sample covers --every of
    recorded time; the screen shows one per second.
    """
    import asyncio

    stream = Stream(settings())
    hides_routine = is_terminal(stream) and not routine
    is_table = stream.output_format == "table"
    screen = count is None and is_table and sys.stdin.isatty() and sys.stderr.isatty()
    if screen:
        try:
            from .screen import Top
        except ImportError:
            hint = install_hint(*requirements_of("top"))
            print_note(f"using plain output, press Ctrl-C to stop; for the interactive screen, {hint}")
            screen = False

    long_polls = long_polls or routine

    async def show(take_sample: SampleSource, interval: float) -> int:
        if not screen:
            await _print(take_sample, stream, interval, count)
            return 0
        app = Top(take_sample, interval or 1.0)
        await app.run_async()
        task = asyncio.current_task()
        if task and task.cancelling():  # The screen absorbs the cancellation that SIGINT causes.
            raise asyncio.CancelledError
        return app.return_code or 0

    async def watch(session: Session) -> int:
        sampler = LiveSampler(session, hides_routine=hides_routine, long_polls=long_polls, samples_queues=is_table)
        if not screen:
            await sampler.sample()  # This is the baseline for the first sample.
        return await show(sampler.sample, every)

    if recording is not None:
        from .playback import RecordingSampler

        sampler = RecordingSampler(recording, every, hides_routine=hides_routine, long_polls=long_polls)
        # `asyncio.run` would postpone Ctrl-C until a blocking read of the recording has returned.
        with asyncio.Runner() as runner:
            return runner.get_loop().run_until_complete(show(sampler.sample, 0.0))
    return run_in_session(watch, endless=True)


async def _print(take_sample: SampleSource, stream: Stream, interval: float, count: int | None) -> None:
    import asyncio

    while count != 0:
        await asyncio.sleep(interval)
        sample = await take_sample()
        if sample is None:
            return
        count = count - 1 if count else None
        if stream.output_format == "table":
            print_blocks(render_sample(sample))
        else:
            stream.line(sample, "")
