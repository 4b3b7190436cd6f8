"""The short job of `queues.py --isolate`."""

from pathlib import Path


def mark(body: tuple[str, bytes]) -> None:
    """Append a byte to the file that the body names."""
    with Path(body[0]).open("ab") as marks:
        marks.write(b".")
