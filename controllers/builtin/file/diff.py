"""Formats the difference between a host's content and the declared one."""

import io
import itertools

from covey.config.secrets.secret_text import hide_private_keys

from .location import Snapshot
from .templates import MAX_RENDERED_BYTES, PLACEHOLDER

MAX_COMPARED_LINES = 20_000
MAX_DIFF_LINES = 2000


def format_diff(path: str, found: Snapshot | None, wanted: bytes, public: bytes | None) -> str:
    """Return a unified diff, or why there is none. With `public`, only the lines that occur in it are shown.

    Any other line may have a secret that this process does not know: an old one, or one that a filter has changed.
    """
    import difflib  # Only a node that shows a plan pays for this import.

    data = b"" if found is None else found.data
    if data == wanted:
        return ""
    if data is None or len(data) > MAX_RENDERED_BYTES or (data + wanted).count(b"\n") > MAX_COMPARED_LINES:
        return f"{path} is not a regular file, or too large to compare\n"
    if b"\0" in data + wanted:
        return f"{path} differs in binary content: {len(data)} bytes on the host, {len(wanted)} declared\n"
    shown = None if public is None else set(_split(public))
    lines = [f"--- {path} (host)\n", f"+++ {path} (declared)\n"]
    for line in itertools.islice(difflib.unified_diff(_split(data), _split(wanted)), 2, None):
        if len(lines) == MAX_DIFF_LINES:
            return "".join([*lines, "…\n"])
        if shown is not None and not line.startswith("@@") and line[1:] not in shown:
            line = f"{line[0]}{PLACEHOLDER}\n"
        lines.append(line if line.endswith("\n") else f"{line}\n\\ No newline at end of file\n")
    return "".join(lines)


def _split(data: bytes) -> list[str]:
    text = hide_private_keys(data.decode(errors="backslashreplace"))
    return io.StringIO(text, newline="").readlines()
