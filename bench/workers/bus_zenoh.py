"""Zenoh workers for bus.py. Every message passes through a router, and no session scouts for others."""

import json
from typing import Any

import zenoh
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

TOPIC = "bench/events"


def open_session(options: dict[str, Any], mode: str = "client") -> zenoh.Session:
    endpoints = {"endpoints": [options["endpoint"]]}
    settings = {
        "mode": mode,
        "scouting": {"multicast": {"enabled": False}, "gossip": {"enabled": False}},
        "listen" if mode == "router" else "connect": endpoints,
    }
    return zenoh.open(zenoh.Config.from_json5(json.dumps(settings)))


def router(options: dict[str, Any]) -> None:
    """This routes in Zenoh's own threads, as `zenohd` does."""
    with open_session(options, "router"):
        for _ in read_commands_sync():
            pass


def service(options: dict[str, Any]) -> None:
    def echo(query: zenoh.Query) -> None:
        with query:
            query.reply("echo", pack(unpack(query.payload.to_bytes())["text"]))

    with open_session(options) as session, session.declare_queryable("echo", echo):
        for _ in read_commands_sync():
            pass


def client(options: dict[str, Any]) -> None:
    with open_session(options) as session:
        querier = session.declare_querier("echo", consolidation=zenoh.ConsolidationMode.NONE, express=True)

        def request() -> None:
            unpack(querier.get(payload=pack({"text": PAYLOAD})).recv().ok.payload.to_bytes())

        while not any(querier.get(payload=pack({"text": ""}))):  # The router may not know the service yet.
            pass
        run_client_sync(request)


def subscriber(options: dict[str, Any]) -> None:
    with open_session(options) as session, session.declare_subscriber(TOPIC) as samples:
        for command in read_commands_sync():
            meter = Meter(SharedProgress(options["shared"]), command["seconds"])
            for sample in samples:
                if meter.record(unpack(sample.payload.to_bytes())["number"]):
                    break
            respond(**meter.result)


def publisher(options: dict[str, Any]) -> None:
    with open_session(options) as session:
        put = session.declare_publisher(TOPIC, congestion_control=zenoh.CongestionControl.BLOCK).put
        run_publisher_sync(options["shared"], lambda number: put(pack({"number": number, "text": PAYLOAD})))


if __name__ == "__main__":
    run_worker({role.__name__: role for role in (router, service, client, subscriber, publisher)})
