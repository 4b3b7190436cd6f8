"""Enrolment datagrams, which are handled or dropped. Each is tried as it is, and again with a valid proof."""

import json
from collections.abc import Iterator
from pathlib import Path

from covey.components.dcm.enrolment import datagrams, messages
from covey.components.dcm.enrolment.messages import Announcement, Greeting, Hello, Rejection, Status
from fuzz.harness import pack, released_files

SECRETS = ["s" * 32]
HELLO = messages.make_hello(SECRETS, "a" * 64, bytes(16))
STATUS = Status("b" * 64, "instance", "lab", "is a member", "c" * 32)


def seeds() -> Iterator[bytes]:
    yield pack(messages.make_announcement(SECRETS, "lab", "c" * 32))
    yield pack(Rejection(HELLO.nonce, "closed"))
    for file in released_files("enrolment.json"):
        yield from map(bytes.fromhex, json.loads(file).values())


def parse(data: bytes, _directory: Path) -> bool:
    match message := datagrams.decode_request(data) or datagrams.decode_response(data):
        case Hello(key, nonce):
            pack(messages.respond_to_hello(SECRETS, message, STATUS))
            assert isinstance(
                messages.respond_to_hello(SECRETS, messages.make_hello(SECRETS, key, nonce), STATUS), Greeting
            )
        case Announcement(name, cluster_id):
            messages.verify_announcement(SECRETS, message)
            assert messages.verify_announcement(SECRETS, messages.make_announcement(SECRETS, name, cluster_id))
        case Greeting(status):
            messages.verify_greeting(SECRETS, HELLO, message)
            proved = datagrams.decode_response(pack(messages.respond_to_hello(SECRETS, HELLO, status)))
            assert isinstance(proved, Greeting) and messages.verify_greeting(SECRETS, HELLO, proved)
    return message is not None
