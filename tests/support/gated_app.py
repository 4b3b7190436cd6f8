"""An app whose start and jobs wait for files in its working directory: `covey run gated_app:app`."""

import asyncio
import os
import threading
import time
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path

import covey


def pass_gate(name: str) -> None:
    """Write this process's id to `NAME.waiting`, and wait until `NAME.open` exists."""
    Path(f"{name}.waiting").write_text(str(os.getpid()))
    while not Path(f"{name}.open").exists():
        time.sleep(0.02)


@asynccontextmanager
async def lifespan(_app: covey.App) -> AsyncIterator[None]:
    await asyncio.to_thread(pass_gate, "start")
    yield


app = covey.App("gated", lifespan=lifespan)


@app.method
def process_id() -> int:
    return os.getpid()


@app.job("gated.isolated", isolate=True)
def finish_after_gate() -> None:
    pass_gate("job")


@app.job("gated.hanging", concurrency=2, timeout=0.2, attempts=1)
def hang_if(is_hanging: bool) -> None:
    if is_hanging:
        threading.Event().wait()
