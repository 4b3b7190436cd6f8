"""The keys of resources as users write them. A text names the resource or it does not."""

from collections.abc import Iterator
from pathlib import Path

from covey.controllers.schema.key_notation import format_named_key, key_text, names_resource, to_key_text

IDENTITY = "1-0123456789ab"
KEY = {"Name": "a,b=c", "Port": 80, "Secure": True}


def seeds() -> Iterator[bytes]:
    yield from map(str.encode, (IDENTITY, key_text(KEY), format_named_key(KEY), "Port=80, Secure=true, Name=a,b=c"))


def parse(data: bytes, _directory: Path) -> bool:
    text = data.decode(errors="surrogateescape")
    own_key = {"Name": text, "Port": 80}
    assert names_resource(to_key_text("Listener", own_key), IDENTITY, own_key), "a key does not name its resource"
    return names_resource(to_key_text("Listener", text), IDENTITY, KEY)
