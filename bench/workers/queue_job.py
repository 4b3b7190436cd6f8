"""The short job of `queues.py --isolate`."""


def mark(body: tuple[str, bytes]) -> None:
    """Append a byte to the file that the body names."""
    with open(body[0], "ab") as marks:
        marks.write(b".")
