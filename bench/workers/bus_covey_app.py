"""Workers for bus.py and beside.py whose service and subscriber are apps with `async def` handlers."""

from typing import Any

import covey
from lib.bus_common import WINDOW_HANDLED_EVENTS, HandlerMeter, run_worker, wait_for_exit

from workers import bus_covey


async def service(options: dict[str, Any]) -> None:
    app = covey.App("echo")

    @app.method
    async def echo(text: str) -> str:
        return text

    async with app.running(options["state"]):
        await wait_for_exit()


async def subscriber(options: dict[str, Any]) -> None:
    app = covey.App("listener")
    meter = HandlerMeter(options["shared"])

    @app.event(bus_covey.TOPIC)
    async def on_event(body: dict[str, Any]) -> None:
        meter.record(body["number"])

    async with app.running(options["state"]):
        await meter.run()


async def publisher(options: dict[str, Any]) -> None:
    await bus_covey.publisher(options, WINDOW_HANDLED_EVENTS)


if __name__ == "__main__":
    run_worker({"service": service, "client": bus_covey.client, "subscriber": subscriber, "publisher": publisher})
