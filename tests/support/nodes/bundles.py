"""Opens support bundles, and searches them for planted values."""

import base64
import json
import tarfile
from collections.abc import Iterable
from io import BytesIO
from pathlib import Path
from typing import Any

from covey.bus import codec
from covey.bus.capture.capture_file import RecordedMessage, read


class OpenedBundle:
    """The members of a bundle, by their names below its directory."""

    def __init__(self, path: Path) -> None:
        with tarfile.open(path, "r:gz") as archive:
            self.members = {each.name.partition("/")[2]: archive.extractfile(each).read() for each in archive}
        self.manifest = self["manifest.json"]
        self.missing = {each["file"]: each["reason"] for each in self.manifest["missing"]}
        assert sorted(self.members) == sorted(["manifest.json", *self.manifest["files"]])

    def __getitem__(self, name: str) -> Any:
        return json.loads(self.members[name])

    def messages(self) -> list[RecordedMessage]:
        """Return the packets of the recording."""
        return list(read(BytesIO(self.members["traffic.pcapng"]))) if "traffic.pcapng" in self.members else []

    def find(self, values: Iterable[str]) -> list[tuple[str, str]]:
        """Return each value and member that has it: plain, in hex or base64, or in a compressed message body."""
        bodies = [each.message for each in self.messages() if each.message.body]
        unpacked = b"".join(bytes(codec.unpack_body(bytes(each.body), each.envelope.compressed)) for each in bodies)
        return [
            (value, name)
            for value in values
            for name, content in {**self.members, "message bodies": unpacked}.items()
            if any(form in content for form in _forms(value.encode()))
        ]


def _forms(value: bytes) -> list[bytes]:
    # Base64 depends on the offset, and its first and last characters on the bytes around the value.
    encoded = [base64.b64encode(bytes(offset) + value)[4:-4] for offset in range(3)]
    return [value, json.dumps(value.decode())[1:-1].encode(), value.hex().encode(), *encoded]
