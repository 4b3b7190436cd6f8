"""Expressions: parsing, printing, type checking and evaluation."""

from collections.abc import Iterator
from datetime import UTC, datetime
from pathlib import Path

from covey.config.expressions.expression import format_expression
from covey.config.expressions.expression import parse as parse_expression
from covey.config.expressions.predicate import FieldType, compile_predicate

RECORD = {"Name": FieldType("text"), "At": FieldType("time"), "Ports": FieldType("number", many=True)}
FIELDS = {
    "Name": FieldType("text"),
    "State": FieldType("text", choices=("up", "down"), former_names=("Old",)),
    "Secret": FieldType("text", hidden="it is sensitive"),
    "Size": FieldType("number", "By"),
    "Age": FieldType("number", "s"),
    "Used": FieldType("number", "%"),
    "Count": FieldType("number"),
    "Up": FieldType("truth"),
    "At": FieldType("time"),
    "Names": FieldType("text", many=True),
    "Sizes": FieldType("number", "By", many=True),
    "Times": FieldType("time", many=True),
    "Labels": FieldType("map", entries=FieldType("text")),
    "Owner": FieldType("record", members=RECORD),
    "Peers": FieldType("record", many=True, members=RECORD),
    "body": FieldType("any"),
}
TIME = "2026-01-31T12:00:00Z"
OWNER = {"Name": "a", "At": TIME, "Ports": [1, 2]}
TYPICAL = {
    "Name": "a" * 4096,  # A pattern that backtracks exceeds the time limit on this.
    "State": "up",
    "Size": 2**64 - 1,
    "Age": 0.5,
    "Used": float("nan"),
    "Count": 0,
    "Up": True,
    "At": "9999-12-31T23:59:59-23:00",
    "Names": ["a", None],
    "Sizes": [1, 1e308],
    "Times": [TIME, "never"],
    "Labels": {"a": "b"},
    "Owner": OWNER,
    "Peers": [OWNER, None],
    "body": {"a": [1, "b", {"c": TIME}], "b": TIME, "c": []},
}
# A node with another version of a class can report a value of any type.
ROWS = [TYPICAL | {f"{name}@prev": value for name, value in TYPICAL.items()}] + [
    dict.fromkeys(FIELDS, value) for value in (None, "a", 7, [], {"a": 1})
]


def seeds() -> Iterator[bytes]:
    yield b'Used > 90% && Name like "/v_r\\\\%%" || !Up'
    yield b"Name =~ '*a*[!b-d]?' && State in [\"up\", 'down']"
    yield b"(Size - Size@prev) / Age * -2 >= 1.5e3 && Size / 1GiB < Count + 1"
    yield b'At < now() + 14d && now() - Owner.At > 5m && "2026-01-31T12:00:00Z" in Times'
    yield b'any(Sizes) > 5kB && all(Peers.Name) != "a" && len(Names) == 1 && Names =~ "a*"'
    yield b'Labels["a-b"] == null || "a" in Labels || Peers[0].Ports[1] in (1, -2) || unreadable()'
    yield b'body.a[2].c > At || 1 in body.a || any(body.a) like "b" || body.c[0] == true'


def parse(data: bytes, _directory: Path) -> bool:
    text = data.decode(errors="surrogateescape")  # Command-line arguments are decoded like this.
    format_expression(parse_expression(text))
    predicate = compile_predicate(text, FIELDS, "attribute", True, lambda: datetime(2026, 1, 1, tzinfo=UTC))
    for row in ROWS:
        predicate(row)
    return True
