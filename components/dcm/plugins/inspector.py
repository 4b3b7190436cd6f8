"""Inspects a plugin where its code cannot harm the DCM: in a short-lived interpreter, or on a thread.

Run as a module, this is that interpreter. It reads a request on standard input and writes one line of JSON.
"""

import asyncio
import os
import signal
import sys
from collections.abc import Callable
from concurrent.futures import Future
from contextlib import suppress
from pkgutil import resolve_name
from typing import get_type_hints

import msgspec
from covey.bus.threads import run_on_daemon_thread, thread_policy
from covey.components.dcm.settings import INSPECT_TIMEOUT_SECONDS
from covey.components.interfaces.cluster_file import Contributions
from covey.components.system.prctl import die_with_parent
from covey.config.priority import drop_priority
from covey.errors import PluginError
from covey.plugins.discovery import use_shipped
from covey.plugins.manager import PluginManager

from .declaration import COMPONENTS_GROUP, Inspection, contributions_of
from .loading import InspectionRequest, built_in_components, inspect_plugin

_TIMED_OUT = Inspection(problem=f"import: it did not finish within {INSPECT_TIMEOUT_SECONDS:g} s")


async def inspect_in_new_process(request: InspectionRequest, directory: str = "") -> Inspection:
    """Inspect the code that is on disk now. `directory` is that of a shipped version."""
    try:
        return await call_in_new_process(inspect_plugin, request, directory)
    except PluginError as error:
        return Inspection(problem=error.message)


async def inspect_installed() -> list[Contributions]:
    """Return what the installed components contribute, starting with covey's own. One that fails to load is omitted."""
    plugins = [candidate.name for candidate in PluginManager().loadable(COMPONENTS_GROUP) if not candidate.is_built_in]
    inspections = await asyncio.gather(*(inspect_in_new_process(InspectionRequest(plugin)) for plugin in plugins))
    declarations = [inspection.declaration for inspection in inspections if inspection.declaration]
    return [*map(contributions_of, built_in_components()), *map(contributions_of, declarations)]


async def call_in_new_process[Request, T](function: Callable[[Request], T], request: Request, directory: str = "") -> T:
    """Call a module's function whose annotated argument and result can be JSON. Raises PluginError or OSError.

    With the `directory` of a shipped version, the process has that version's plugins and libraries.
    """
    target = f"{function.__module__}:{function.__name__}"
    # -B writes no bytecode, which would hide an edit made within the same second. -P keeps the working directory off
    # the import path.
    process = await asyncio.create_subprocess_exec(
        sys.executable, "-B", "-P", "-m", __name__, str(os.getpid()),
        stdin=asyncio.subprocess.PIPE, stdout=asyncio.subprocess.PIPE, limit=2**20,
    )  # fmt: skip
    assert process.stdin is not None and process.stdout is not None
    try:
        async with asyncio.timeout(INSPECT_TIMEOUT_SECONDS):
            process.stdin.write(msgspec.json.encode((sys.path, directory, target, request)))
            process.stdin.close()
            if line := await process.stdout.readline():
                result: T = msgspec.json.decode(line, type=get_type_hints(function)["return"])
                return result
            raise PluginError(f"import: it ended the process with status {await process.wait()}")
    except TimeoutError:
        raise PluginError(_TIMED_OUT.problem) from None
    finally:
        with suppress(ProcessLookupError):
            process.kill()
        await process.wait()


async def call_on_thread[Request, T](function: Callable[[Request], T], request: Request) -> T:
    """Like `call_in_new_process`, in this process. A function that hangs keeps its thread."""
    result = run_on_daemon_thread(lambda: function(request), function.__name__)
    with suppress(TimeoutError), thread_policy.get().waiting():
        return await asyncio.wait_for(asyncio.wrap_future(result), INSPECT_TIMEOUT_SECONDS)
    raise PluginError(_TIMED_OUT.problem)


class ThreadInspector:
    """Inspects plugins in this process. A plugin whose import hangs keeps one thread."""

    def __init__(self) -> None:
        self._pending: dict[str, Future[Inspection]] = {}

    async def __call__(self, request: InspectionRequest) -> Inspection:
        earlier = self._pending.get(request.plugin)
        # The earlier import still hangs, and a thread cannot be killed, so each retry would leak another one.
        if earlier is not None and not earlier.done():
            return _TIMED_OUT
        result = self._pending[request.plugin] = run_on_daemon_thread(lambda: inspect_plugin(request), request.plugin)
        with suppress(TimeoutError), thread_policy.get().waiting():
            return await asyncio.wait_for(asyncio.wrap_future(result), INSPECT_TIMEOUT_SECONDS)
        return _TIMED_OUT


def _answer_request() -> None:
    """Call the function that the request on standard input names."""
    drop_priority()
    if not die_with_parent(int(sys.argv[1])):
        return
    signal.alarm(int(2 * INSPECT_TIMEOUT_SECONDS))
    sys.path[:], directory, target, data = msgspec.json.decode(sys.stdin.buffer.read())
    function = resolve_name(target)
    request = msgspec.convert(data, get_type_hints(function)["request"])
    with os.fdopen(os.dup(1), "wb") as output:
        # Keep anything that the plugin prints out of the result.
        os.dup2(2, 1)
        use_shipped(directory)
        output.write(msgspec.json.encode(function(request)) + b"\n")


if __name__ == "__main__":
    _answer_request()
