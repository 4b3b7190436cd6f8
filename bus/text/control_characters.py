"""Shows control characters as escapes, so that a text from a node cannot act on a terminal."""


def one_line(text: str) -> str:
    """Show all control characters as escapes, including line breaks, wherever the output goes."""
    return text if text.isprintable() else escape_controls(text).replace("\n", "\\n").replace("\t", "\\t")


def indented_lines(text: str) -> list[str]:
    """Return the lines of a text such as a traceback, indented so that none can pass for a record or a field."""
    return [f"    {escape_controls(line)}" for line in text.splitlines()]


def escape_controls(text: str) -> str:
    """Show control characters as escapes, except line breaks and tabs."""
    return "".join(c if c in "\n\t" or c.isprintable() else escape_sequence(ord(c)) for c in text)


def escape_sequence(number: int) -> str:
    """Return the escape of a code point, as Python writes it."""
    return f"\\x{number:02x}" if number < 0x100 else f"\\u{number:04x}" if number < 0x10000 else f"\\U{number:08x}"
