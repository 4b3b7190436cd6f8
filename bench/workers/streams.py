"""The providers and readers for streams.py."""

import os
from collections.abc import AsyncIterator
from typing import Any

from covey import connect
from grpc import aio, method_handlers_generic_handler, unary_stream_rpc_method_handler
from lib.bus_common import clock, read_commands, respond, run_worker


async def items(size: int) -> AsyncIterator[bytes]:
    item = os.urandom(size)
    while True:
        yield item


async def measure(stream: AsyncIterator[bytes], seconds: float) -> None:
    """Report the items per second, from the first item on."""
    await anext(stream)
    started_at, count = clock(), 0
    async for _ in stream:
        count += 1
        if (elapsed := clock() - started_at) >= seconds:
            respond(rate=count / elapsed)
            return


async def covey_provider(options: dict[str, Any]) -> None:
    async with connect(options["state"]) as bus, bus.serve("source", {"items": items}):
        async for _ in read_commands():
            pass


async def covey_reader(options: dict[str, Any]) -> None:
    async with connect(options["state"]) as bus:
        async for command in read_commands():
            async with bus.stream("source", "items", size=command["size"]) as stream:
                await measure(stream, command["seconds"])


async def grpc_provider(options: dict[str, Any]) -> None:
    async def handle(request: bytes, context: object) -> AsyncIterator[bytes]:
        async for item in items(int(request)):
            yield item

    handler = method_handlers_generic_handler("source", {"items": unary_stream_rpc_method_handler(handle)})
    server = aio.server(handlers=[handler])
    server.add_insecure_port(f"unix:{options['state']}/grpc.sock")
    await server.start()
    async for _ in read_commands():
        pass
    await server.stop(0)


async def grpc_reader(options: dict[str, Any]) -> None:
    async with aio.insecure_channel(f"unix:{options['state']}/grpc.sock") as channel:
        async for command in read_commands():
            call = channel.unary_stream("/source/items")(b"%d" % command["size"])
            await measure(aiter(call), command["seconds"])
            call.cancel()


if __name__ == "__main__":
    run_worker({role.__name__: role for role in (covey_provider, covey_reader, grpc_provider, grpc_reader)})
