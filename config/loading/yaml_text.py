"""Prepare the text of a YAML file: its encoding, and tabs that PyYAML rejects although they mean nothing."""

import codecs
import json
import re
from bisect import bisect_right

import yaml
from covey.errors import InvalidFile

MAX_TEXT_BYTES = 16 * 1024 * 1024
"""A text is sent in one bus message, whose size is limited."""


_BYTE_ORDER_MARKS = ((codecs.BOM_UTF8, "utf-8"), (codecs.BOM_UTF16_LE, "utf-16-le"), (codecs.BOM_UTF16_BE, "utf-16-be"))
_INSIGNIFICANT_TABS = re.compile(r"^( *)\t[ \t]*(?=#|\r?$)", re.MULTILINE)
_BLOCK_INDENT = re.compile(r"\n( *)[^ \r\n]")


def encoding_of(data: bytes) -> tuple[bytes, str]:
    """Return a file's byte order mark, which may be empty, and its encoding."""
    return next(((mark, name) for mark, name in _BYTE_ORDER_MARKS if data.startswith(mark)), (b"", "utf-8"))


def decode_text(data: bytes, name: str) -> str:
    """Decode a file's contents for sending to a node. Raises InvalidFile, whose message calls the file `name`."""
    if len(data) > MAX_TEXT_BYTES:
        raise InvalidFile(f"{name} is larger than {MAX_TEXT_BYTES >> 20} MiB", "split it into smaller files")
    mark, encoding = encoding_of(data)
    try:
        return data.removeprefix(mark).decode(encoding)
    except ValueError:
        raise InvalidFile(f"cannot read {name}: not valid UTF-8", "save it as UTF-8") from None


def replace_insignificant_tabs(text: str) -> str:
    """Turn tabs into spaces in JSON, in blank lines and before comments. Offsets and block scalars are unchanged."""
    if "\t" not in text:
        return text
    if _is_json(text):
        return text.replace("\t", " ")
    blanked = _INSIGNIFICANT_TABS.sub(lambda match: " " * len(match[0]), text)
    blocks = _block_scalars(blanked) if blanked != text else []

    def outside_blocks(match: re.Match[str]) -> str:
        before = bisect_right(blocks, match.start(), key=lambda block: block[0])
        _, end, indent = blocks[before - 1] if before else (0, 0, 0)
        return match[0] if match.start() < end and len(match[1]) >= indent else " " * len(match[0])

    return _INSIGNIFICANT_TABS.sub(outside_blocks, text)


def _is_json(text: str) -> bool:
    try:
        json.loads(text)
    except ValueError, RecursionError:
        return False
    return True


def _block_scalars(text: str) -> list[tuple[int, int, int]]:
    """Return the start, end and indentation of each `|` and `>` scalar before the first syntax error."""
    blocks: list[tuple[int, int, int]] = []
    if not re.search(r"[|>][-+0-9]*[ \t]*(#|\r?$)", text, re.MULTILINE):
        return blocks
    try:
        for token in yaml.scan(text, getattr(yaml, "CBaseLoader", yaml.BaseLoader)):
            if isinstance(token, yaml.ScalarToken) and token.style in ("|", ">"):
                assert token.start_mark and token.end_mark
                start, end = token.start_mark.index, token.end_mark.index
                if first := _BLOCK_INDENT.search(text, start, end):
                    blocks.append((start, end, len(first[1])))
    except yaml.YAMLError, ValueError, OverflowError:
        pass  # The parser reports it later.
    return blocks
