"""Workers on the blocking client of redis-py, for bus.py. Requests and replies use pub/sub, as in bus_redis.py.

Each event is one `publish`, as with covey. Redis confirms it and covey does not; bus_redis.py uses pipelines.
"""

from typing import Any

import redis
from lib.bus_common import (
    PAYLOAD,
    Meter,
    SharedProgress,
    pack,
    read_commands_sync,
    respond,
    run_client_sync,
    run_publisher_sync,
    run_worker,
    unpack,
)

TOPIC = "bench.events"


def subscribe(connection: redis.Redis, channel: str) -> Any:
    """Return an iterator over a channel's messages once the server has confirmed the subscription."""
    pubsub: Any = connection.pubsub()
    pubsub.subscribe(channel)
    messages = pubsub.listen()
    assert next(messages)["type"] == "subscribe"
    return messages


def service(options: dict[str, Any]) -> None:
    connection = redis.Redis.from_url(options["server"])
    requests = subscribe(connection, "echo")
    respond(ready=True)
    for message in requests:
        request = unpack(message["data"])
        connection.publish(request["to"], pack({"text": request["text"]}))


def client(options: dict[str, Any]) -> None:
    connection = redis.Redis.from_url(options["server"])
    responses = subscribe(connection, "answers")

    def request() -> None:
        connection.publish("echo", pack({"to": "answers", "text": PAYLOAD}))
        unpack(next(responses)["data"])

    run_client_sync(request)


def subscriber(options: dict[str, Any]) -> None:
    connection = redis.Redis.from_url(options["server"])  # It disconnects once nothing refers to it.
    messages = subscribe(connection, TOPIC)
    for command in read_commands_sync():
        meter = Meter(SharedProgress(options["shared"]), command["seconds"])
        for message in messages:
            if meter.record(unpack(message["data"])["number"]):
                break
        respond(**meter.result)


def publisher(options: dict[str, Any]) -> None:
    connection = redis.Redis.from_url(options["server"])
    run_publisher_sync(
        options["shared"], lambda number: connection.publish(TOPIC, pack({"number": number, "text": PAYLOAD}))
    )


if __name__ == "__main__":
    run_worker({"service": service, "client": client, "subscriber": subscriber, "publisher": publisher})
