"""Complete nodes in one process, for tests of how nodes work together."""

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import AsyncExitStack, asynccontextmanager
from pathlib import Path
from typing import Any

from covey import errors
from covey.bus.rpc.client import Client, connect
from covey.bus.transport.keys import make_keys
from covey.components.daemon.process.inline import run_node
from covey.components.dcm.storage.audit_log import AuditLog
from covey.config.node import load_node

from support.waiting import wait_until

SHUTDOWN_TIMEOUT_SECONDS = 30.0


@asynccontextmanager
async def running(
    directory: Path, number: int, port: int, identity: str = "", mode: str = "open", host: int = 0
) -> AsyncIterator[Client]:
    """Run a node, and stop it gracefully when the context ends. In mode `curve`, its key file is `n<number>.key`.

    `host` is the last part of its address, and defaults to its number.
    """
    key = directory / f"n{number}.key"
    if mode == "curve" and not key.exists():
        make_keys(key)
    security = f"{{mode: curve, key: {{file: {key.name}}}}}" if mode == "curve" else "{mode: open}"
    (directory / f"n{number}.yaml").write_text(
        f"node: {{name: n{number}, state_dir: ./n{number}, identity: {identity or f'{{value: machine-{number}}}'}, "
        f"adapters: [127.1.0.{host or number}/16], port: {port}}}\n"
        f"security: {security}\nisolation: inline\ncontrollers: {{adapter: {{enabled: false}}}}\n"
    )
    shutdown = asyncio.Event()
    task = asyncio.ensure_future(run_node(load_node(directory / f"n{number}.yaml"), shutdown))
    try:
        async with AsyncExitStack() as stack:
            bus = await retry_until(
                lambda: stack.enter_async_context(connect(directory / f"n{number}")), lambda _: True
            )
            await bus.wait_for_service("dcm")
            yield bus
    finally:
        shutdown.set()
        await asyncio.wait_for(task, SHUTDOWN_TIMEOUT_SECONDS)


async def retry_until(call: Callable[[], Awaitable[Any]], is_expected: Callable[[Any], bool]) -> Any:
    """Repeat a call, ignoring the errors of a node that is not ready, until it returns an expected result."""

    async def attempt() -> tuple[Any] | None:
        try:
            result = await call()
        except errors.CoveyError, OSError:
            return None
        return (result,) if is_expected(result) else None  # The tuple keeps an empty result true.

    (result,) = await wait_until(attempt, "the expected result")
    return result


async def until_state(bus: Client, state: str, number: int | None = None) -> dict[str, Any]:
    result: dict[str, Any] = await retry_until(
        lambda: bus.call("dcm", "node_show", number=number), lambda node: bool(node["state"] == state)
    )
    return result


async def until_phase(bus: Client, phase: str) -> dict[str, Any]:
    result: dict[str, Any] = await retry_until(
        lambda: bus.call("dcm", "cluster_status"), lambda status: bool(status["node_state"] == phase)
    )
    return result


async def define_cluster(bus: Client) -> str:
    cluster = await bus.call("dcm", "cluster_define", name="lab")
    await until_state(bus, "online")
    return str(cluster["id"])


def audited(directory: Path, number: int) -> list[tuple[str, str]]:
    """Verify a node's audit log and return its (what, outcome) pairs."""
    log = AuditLog(directory / f"n{number}" / "dcm" / "logs" / "audit.log")
    assert log.verify() == []
    return [(entry["what"], entry["outcome"]) for entry in log.entries()]
