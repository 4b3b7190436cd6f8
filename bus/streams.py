"""The names and bodies with which a stream is started and read. docs/reference/wire.md describes the calls."""

import msgspec

START_SUFFIX = "/stream"
"""Follows the method in the topic that starts a stream. A provider without streams finds no such method."""

PROVIDER_PREFIX = "stream/"
"""With a client's name, this addresses the streams of that one client. No service can have such a name."""

STARTED = "stream_started"
"""The control message that confirms a start. Unlike a response, it frees no slot and is never captured."""

PULL = "next_part"
"""The method that returns the next `Batch`. Its suffix gives the responses the priority of bulk transfers."""

RENEW = "renew"
CLOSE = "close"

SILENCE_SECONDS = 15.0
"""How long either side waits for a sign of life from the other."""


def is_stream(topic: str) -> bool:
    """Whether a topic is that of a stream's own request, whose response comes only when the stream ends."""
    return topic.endswith(START_SUFFIX)


class Started(msgspec.Struct, frozen=True):
    """The result of a start: the secret that admits the reader, and where to present it."""

    token: str
    service: str
    node: int


class StreamCall(msgspec.Struct, frozen=True):
    """The arguments of the reader's calls. In a pull, `position` is the number of items received so far."""

    token: str
    position: int = 0
