"""A program that provides one service of the chain shop, stock, price: `python shop.py SERVICE`."""

import asyncio
import sys
from typing import Any

import covey

NEXT_SERVICE = {"shop": "stock", "stock": "price"}


async def main(service: str) -> None:
    async with covey.connect() as bus:

        async def get(item: str) -> Any:
            if service in NEXT_SERVICE:
                return await bus.call(NEXT_SERVICE[service], "get", node="any", timeout=60, item=item)
            if item != "tea":
                raise covey.errors.NotFound(f"{item} has no price")
            return {"cents": 250}

        async with bus.serve(service, {"get": get}):
            print("ready", flush=True)
            await asyncio.to_thread(sys.stdin.read)


if __name__ == "__main__":
    asyncio.run(main(sys.argv[1]))
