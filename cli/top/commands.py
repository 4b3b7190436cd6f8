"""The `covey top` command and its plain-text output."""

from __future__ import annotations

import sys

import click

from ..core.command_types import standalone_command
from ..core.options import DURATION, settings
from ..core.output import Stream, print_blocks, print_note
from ..core.session import Session, run_in_session
from .sampling import LiveSampler, SampleSource
from .tables import plainly


@standalone_command(
    "top", examples=["covey top", "covey top --count 1", "covey top --recording incident.pcapng --every 5s"]
)
@click.option("--every", type=DURATION, default="1s", show_default=True, metavar="TIME", help="Sampling interval.")
@click.option("--count", type=click.IntRange(min=1), metavar="N", help="Print N samples as plain output and exit.")
@click.option("--recording", metavar="FILE", help="Read a `covey tap` recording; - for stdin.")
def command(every: float, count: int | None, recording: str | None) -> int:
    """Monitor cluster state and this node's requests and resource changes.

    Shows the request rate and latency of each RPC method since the previous sample, including the requests of `top`
    itself. Press `p` to pause, `/` to filter and `q` to quit.

    The interactive screen requires `pip install 'covey[top]'`. Without it, or with --count, samples are printed as
    text, or as NDJSON in a pipe.

    --recording shows the first node in a recording and does not need a running node. Each sample covers --every of
    recorded time; the screen shows one per second.
    """
    stream = Stream(settings())
    screen = count is None and stream.form == "table" and sys.stdin.isatty() and sys.stderr.isatty()
    if screen:
        try:
            from .screen import Top
        except ImportError:
            print_note(
                "the interactive screen needs `pip install 'covey[top]'`; using plain output, press Ctrl-C to stop"
            )
            screen = False

    async def show(look: SampleSource, pause: float) -> int:
        if screen:
            await Top(look, pause or 1.0).run_async()
        else:
            await _print(look, stream, pause, count)
        return 0

    async def watch(session: Session) -> int:
        sampler = LiveSampler(session)
        if not screen:
            await sampler.look()  # baseline for the first sample
        return await show(sampler.look, every)

    if recording is not None:
        import asyncio

        from .playback import RecordingSampler

        return asyncio.run(show(RecordingSampler(recording, every).look, 0.0))
    return run_in_session(watch, endless=True)


async def _print(look: SampleSource, stream: Stream, pause: float, count: int | None) -> None:
    import asyncio

    while count != 0:
        await asyncio.sleep(pause)
        found = await look()
        if found is None:
            return
        count = count - 1 if count else None
        if stream.form == "table":
            print_blocks(plainly(found))
        else:
            stream.line(found, "")
