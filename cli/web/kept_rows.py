"""What lets a new filter apply to rows that a browser already has.

A flight recorder ends with its node, so the Bus page may have the only copy of a row. The filter language is the
server's, so each row carries its `facts`, and the page sends them back to learn which of its rows match.
"""

import msgspec
from covey.cli.tap.filtering.criteria import Envelopes
from covey.errors import UsageError


class RowFacts(msgspec.Struct, frozen=True):
    """All that a search can ask about a row, except its bodies and headers. `text` is searched for words."""

    envelopes: Envelopes
    text: str
    is_routine: bool


def decode_facts(body: bytes) -> list[RowFacts]:
    """Return the facts in the body of a request; raises UsageError."""
    try:
        return msgspec.json.decode(body, type=list[RowFacts])
    except (msgspec.DecodeError, UnicodeDecodeError) as error:
        raise UsageError(f"the body is not a list of rows' facts: {error}") from None
