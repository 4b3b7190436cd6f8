"""Workers on covey's blocking client, for bus.py and beside.py: service, client, subscriber and publisher."""

from typing import Any

from covey import connect_sync
from lib.bus_common import (
    PAYLOAD,
    Meter,
    SharedProgress,
    read_commands_sync,
    respond,
    run_client_sync,
    run_publisher_sync,
    run_worker,
)

TOPIC = "bench.events"


def echo(*, text: str) -> str:
    return text


def service(options: dict[str, Any]) -> None:
    with connect_sync(options["state"]) as bus, bus.serve(options.get("name", "echo"), {"echo": echo}):
        for _ in read_commands_sync():
            pass


def client(options: dict[str, Any]) -> None:
    with connect_sync(options["state"]) as bus:
        bus.wait_for_service("echo")

        def request() -> None:
            bus.call("echo", "echo", text=PAYLOAD)

        def send() -> None:
            bus.send("echo", "echo", text=PAYLOAD)

        run_client_sync(request, send)


def subscriber(options: dict[str, Any]) -> None:
    with connect_sync(options["state"]) as bus, bus.subscribe(TOPIC) as events:
        for command in read_commands_sync():
            meter = Meter(SharedProgress(options["shared"]), command["seconds"])
            for event in events:
                if meter.record(event.body["number"]):
                    break
            respond(**meter.result)


def publisher(options: dict[str, Any]) -> None:
    with connect_sync(options["state"]) as bus:
        run_publisher_sync(options["shared"], lambda number: bus.publish(TOPIC, {"number": number, "text": PAYLOAD}))


if __name__ == "__main__":
    run_worker({"service": service, "client": client, "subscriber": subscriber, "publisher": publisher})
