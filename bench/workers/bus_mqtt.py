"""Mosquitto workers for bus.py, on paho with QoS 0.

MQTT 3.1.1 has no request-reply, so requests carry a number and replies use a separate topic. The client sends each
request from the callback of the previous reply.
"""

import threading
from typing import Any

import paho.mqtt.client as paho
from lib.bus_common import (
    BURST_EVENTS,
    PAYLOAD,
    WARM_UP_FRACTION,
    Meter,
    SharedProgress,
    clock,
    latency_percentiles,
    pack,
    read_commands_sync,
    respond,
    run_worker,
    unpack,
)


def connect(options: dict[str, Any], topic: str = "", on_message: Any = None) -> paho.Client:
    """Return a connected client with a running network thread, subscribed to `topic` if one is given."""
    client = paho.Client(paho.CallbackAPIVersion.VERSION2)
    connection_made, subscribed = threading.Event(), threading.Event()
    client.on_connect = lambda *_: connection_made.set()
    client.on_subscribe = lambda *_: subscribed.set()
    client.on_message = on_message
    client.max_queued_messages_set(0)
    client.connect("127.0.0.1", options["port"])
    client.loop_start()
    connection_made.wait(10)
    if topic:
        client.subscribe(topic, 0)
        subscribed.wait(10)
    return client


def service(options: dict[str, Any]) -> None:
    def on_message(client: paho.Client, _: Any, message: paho.MQTTMessage) -> None:
        request = unpack(message.payload)
        client.publish("answers", pack({"id": request["id"], "text": request["text"]}))

    client = connect(options, "echo", on_message)
    for _ in read_commands_sync():
        pass
    client.loop_stop()


class Requester:
    """Keeps a fixed number of requests in flight, on paho's network thread."""

    def __init__(self, options: dict[str, Any]) -> None:
        self.number = 0
        self.responses = 0
        self.request_time = 0.0
        self.warm_up_end = self.end_time = 0.0
        self.baseline: tuple[float, int] = (0.0, 0)
        self.latencies: list[float] = []
        self.measuring_latency = False
        self.in_flight = 0
        self.done = threading.Event()
        self.client = connect(options, "answers", self.on_response)

    def send_request(self) -> None:
        self.number += 1
        self.request_time = clock()
        self.client.publish("echo", pack({"id": self.number, "text": PAYLOAD}))

    def on_response(self, _: paho.Client, __: Any, message: paho.MQTTMessage) -> None:
        unpack(message.payload)
        now = clock()
        self.responses += 1
        if self.measuring_latency and self.request_time >= self.warm_up_end:
            self.latencies.append(now - self.request_time)
        if now >= self.warm_up_end and not self.baseline[0]:
            self.baseline = now, self.responses
        if now < self.end_time:
            self.send_request()
            return
        self.in_flight -= 1
        if not self.in_flight:
            self.done.set()

    def measure(self, command: dict[str, Any]) -> dict[str, float]:
        self.measuring_latency = command["do"] == "round_trip"
        self.in_flight = 1 if self.measuring_latency else command["in_flight"]
        self.latencies, self.baseline, self.responses = [], (0.0, 0), 0
        self.warm_up_end = clock() + command["seconds"] * WARM_UP_FRACTION
        self.end_time = self.warm_up_end + command["seconds"]
        self.done.clear()
        in_flight = self.in_flight
        for _ in range(in_flight):
            self.send_request()
        self.done.wait(60)
        if self.measuring_latency:
            return latency_percentiles(self.latencies)
        start_time, count = self.baseline
        return {"rate": (self.responses - count) / (clock() - start_time)}


def client(options: dict[str, Any]) -> None:
    requester = Requester(options)
    for command in read_commands_sync():
        respond(**requester.measure(command))
    requester.client.loop_stop()


def subscriber(options: dict[str, Any]) -> None:
    meter: Meter | None = None
    done = threading.Event()

    def on_message(_: paho.Client, __: Any, message: paho.MQTTMessage) -> None:
        if meter and not done.is_set() and meter.record(unpack(message.payload)["number"]):
            done.set()

    client = connect(options, "bench/events", on_message)
    for command in read_commands_sync():
        done.clear()
        meter = Meter(SharedProgress(options["shared"]), command["seconds"])
        done.wait(60)
        respond(**meter.result)
    client.loop_stop()


def publisher(options: dict[str, Any]) -> None:
    client = connect(options)
    for _ in read_commands_sync():
        shared = SharedProgress(options["shared"])
        sent = 0
        while not shared.stopped:
            for number in range(sent + 1, sent + BURST_EVENTS + 1):
                client.publish("bench/events", pack({"number": number, "text": PAYLOAD}))
            sent += BURST_EVENTS
            shared.wait_for_window_sync(sent)
        respond(published=sent)
    client.loop_stop()


if __name__ == "__main__":
    run_worker({"service": service, "client": client, "subscriber": subscriber, "publisher": publisher})
