"""The content of a support bundle, and its archive. All data passes through the redactor as it is packed."""

import io
import json
import tarfile
import time
from typing import Any

from covey import __version__
from covey.cli.core.output import timestamp, to_plain
from covey.components.management.diagnostics.support.redactor import Redactor

FORMAT_VERSION = 1
DIRECTORY = "covey-support"

MAX_CONTENT_BYTES = 256 * 1024 * 1024
"""Files that arrive after the bundle has reached this size, before compression, are listed as missing."""


class Bundle:
    """Collected files, and the reasons for those that are missing."""

    def __init__(self, includes_output: bool, includes_app_values: bool) -> None:
        self.includes_output = includes_output
        self.includes_app_values = includes_app_values
        self.redactor = Redactor(includes_output)
        self.missing: dict[str, str] = {}
        self.not_searched_for: list[str] = []
        """The withheld values that could not be read, so that the redactor does not know them."""
        self._files: dict[str, Any] = {}
        self._size = 0

    def __contains__(self, name: str) -> bool:
        return name in self._files

    def add(self, name: str, content: Any) -> None:
        """Add plain data, which becomes JSON, or bytes, which are stored as they are."""
        content = content if isinstance(content, bytes) else to_plain(content)
        size = len(content if isinstance(content, bytes) else encode_json(content))
        if self._size + size > MAX_CONTENT_BYTES:
            self.missing[name] = f"the bundle has reached its limit of {MAX_CONTENT_BYTES >> 20} MiB"
            return
        self._size += size
        self._files[name] = content
        self.missing.pop(name, None)

    def pack(self) -> tuple[bytes, dict[str, Any]]:
        """Return the compressed archive and its manifest."""
        manifest, buffer = self._manifest(), io.BytesIO()
        with tarfile.open(fileobj=buffer, mode="w:gz", compresslevel=6) as archive:
            _add_member(archive, "manifest.json", encode_json(manifest))
            for name, content in sorted(self._files.items()):
                data = content if isinstance(content, bytes) else encode_json(self.redactor.clean(content))
                _add_member(archive, name, data)
        return buffer.getvalue(), manifest

    def _manifest(self) -> dict[str, Any]:
        left_out = ["secrets", "message bodies", "values of options and arguments", "details of errors in YAML files"]
        if not self.includes_output:
            left_out.append("exception messages and the text of plugins and programs (--include-output)")
        if not self.includes_app_values:
            left_out.append("values under /app/ (--include-app-values)")
        return {
            "format": FORMAT_VERSION,
            "created_at": timestamp(),
            "covey": __version__,
            "files": sorted(self._files),
            "missing": [
                {"file": name, "reason": self.redactor.clean(why)} for name, why in sorted(self.missing.items())
            ],
            "left_out": left_out,
            "not_searched_for": sorted(self.not_searched_for),
        }


def encode_json(data: Any) -> bytes:
    """Return the content of a JSON file."""
    return json.dumps(data, indent=1).encode() + b"\n"


def _add_member(archive: tarfile.TarFile, name: str, data: bytes) -> None:
    member = tarfile.TarInfo(f"{DIRECTORY}/{name}")
    member.size, member.mode, member.mtime = len(data), 0o600, int(time.time())
    archive.addfile(member, io.BytesIO(data))
