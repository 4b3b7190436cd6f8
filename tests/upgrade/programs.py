"""Client programs that run unchanged on the released and the current library. They connect to $COVEY_STATE.

`write NAME` writes keys until its standard input closes and prints each key that was acknowledged.
`exchange GROUP NAME PEER...` exchanges calls, events and group messages with its peers, named `on-VERSION-NODE`.
"""

import asyncio
import base64
import itertools
import random
import sys
from contextlib import AsyncExitStack

import covey

BODY_SIZES = (0, 100, 65_400, 65_536, 65_537, 131_073, 900_000)
VALUE_SIZES = (100, 66_000, 100, 100, 140_000, 100)
TIMEOUT = 60.0


def noise(seed: str, size: int) -> bytes:
    """Return incompressible bytes that any process can reproduce."""
    return random.Random(f"{seed} {size}").randbytes(size)


def value_of(key: str) -> str:
    """Return the key's value: random Base64 text, which LZ4 cannot compress."""
    size = VALUE_SIZES[int(key.rpartition("/")[2]) % len(VALUE_SIZES)]
    return base64.b64encode(noise(key, size)).decode()[:size]


def bodies(name: str) -> list[bytes]:
    """Return bodies on both sides of the 64 KiB frame limit; the last two are compressed on the wire."""
    return [*(noise(name, size) for size in BODY_SIZES), bytes(200_000), noise(name, 100_000) + bytes(500_000)]


async def write(name: str) -> None:
    """Use one connection throughout, so that the library has to reconnect to the upgraded broker."""
    async with covey.connect() as bus:
        stop = asyncio.create_task(asyncio.to_thread(sys.stdin.read))
        for number in itertools.count():
            key = f"/app/{name}/{number}"
            try:
                await bus.call("registry", "put", key=key, value=value_of(key))
            except covey.CoveyError as error:
                print(f"{key}: {error.code}", file=sys.stderr)
            else:
                print(key, flush=True)
            await asyncio.wait([stop], timeout=0.2)
            if stop.done():
                return


async def barrier(group: covey.Group, step: str, count: int) -> None:
    """Wait until `count` members have reached this step."""
    await group.broadcast([step, noise(step, 50_000)])
    while count:
        event = await anext(group)
        if event.kind == "message":
            assert event.body == [step, noise(step, 50_000)], f"wrong group message at step {step}"
            count -= 1


async def exchange(group_name: str, name: str, *peers: str) -> None:
    def reverse(data: bytes) -> bytes:
        return data[::-1]

    nodes = {peer: int(peer.rpartition("-")[2]) for peer in peers}
    async with asyncio.timeout(TIMEOUT), covey.connect() as bus, AsyncExitStack() as stack:
        await stack.enter_async_context(bus.serve(name, {"reverse": reverse}))
        await bus.publish(f"app.{group_name}.{name}", "retained")
        group = await stack.enter_async_context(bus.group(group_name))
        while len((await anext(group)).members) < len(peers):
            pass

        subscriptions = {}
        for peer, node in nodes.items():
            subscriptions[peer] = await stack.enter_async_context(bus.subscribe(f"app.{group_name}.{peer}", node=node))
            assert (await anext(subscriptions[peer])).body == "retained", f"{name}: retained event of {peer}"
        await barrier(group, "subscribed", len(peers))

        expected = {peer: bodies(peer) for peer in peers}
        for index, body in enumerate(expected[name]):
            await bus.publish(f"app.{group_name}.{name}", body)
            for peer, node in nodes.items():
                event = await anext(subscriptions[peer])
                assert (event.body, event.missed) == (expected[peer][index], 0), f"{name}: event {index} of {peer}"
                reply = await bus.call(peer, "reverse", node=node, timeout=TIMEOUT / 2, data=body)
                assert reply == body[::-1], f"{name}: call {index} to {peer}"
        await barrier(group, "finished", len(peers))


if __name__ == "__main__":
    asyncio.run({"write": write, "exchange": exchange}[sys.argv[1]](*sys.argv[2:]))
