"""Runs a service's fence command."""

from __future__ import annotations

import asyncio
import os
import threading
from concurrent.futures import ThreadPoolExecutor
from functools import partial

import covey

from ..model.messages import Definition


async def fence(definition: Definition, service: str, node: str) -> None:
    """Return once the command has exited with 0. Raises Failed. Cancelling this kills the command."""
    words = [word.replace("{node}", node).replace("{service}", service) for word in definition.fence]
    environment = {name: os.environ[name] for name in ("PATH", "HOME") if name in os.environ}
    environment |= {"LC_ALL": "C.UTF-8", "COVEY_FENCE_NODE": node, "COVEY_SERVICE": service}
    abort = threading.Event()
    run = partial(covey.run_command, words, timeout=definition.fence_timeout, env=environment, abort=abort)
    executor = ThreadPoolExecutor(1, "fence")  # Many services may fence at once, and the default executor is small.
    try:
        result = await asyncio.get_running_loop().run_in_executor(executor, run)
    finally:
        abort.set()
        executor.shutdown(wait=False)
    if result.code:
        last_lines = (result.errors.strip() or result.output.strip()).splitlines()[-1:]
        raise covey.Failed(
            ": ".join([f"{words[0]} exited with code {result.code}", *(line[:200] for line in last_lines)])
        )
