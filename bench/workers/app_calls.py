"""The services of app_calls.py: one method through an app, and the same through `serve`."""

from typing import Any

import covey
from lib.bus_common import run_worker, wait_for_exit


def make_echo(kind: str) -> Any:
    async def echo(*, text: str) -> str:
        return text

    def plain_echo(*, text: str) -> str:
        return text

    plain_echo.__name__ = "echo"
    return echo if kind == "async" else plain_echo


async def app(options: dict[str, Any]) -> None:
    application = covey.App(options["name"])
    application.method(make_echo(options["kind"]))
    async with application.running(options["state"]):
        await wait_for_exit()


async def serve(options: dict[str, Any]) -> None:
    """Serve as a program without an app would. A plain method that may block needs the blocking connection."""
    methods = {"echo": make_echo(options["kind"])}
    if options["kind"] == "async":
        async with (
            covey.connect(options["state"]) as bus,
            bus.serve(options["name"], methods, shared=options["shared"]),
        ):
            await wait_for_exit()
    else:
        blocking = covey.connect_sync(options["state"])
        with blocking, blocking.serve(options["name"], methods, shared=options["shared"], concurrency=16):
            await wait_for_exit()


if __name__ == "__main__":
    run_worker({"app": app, "serve": serve})
