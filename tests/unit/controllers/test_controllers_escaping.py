"""Names that are not UTF-8 are shown as text and can be recovered from it."""

import pytest
from covey import escape_name, unescape_name
from hypothesis import given
from hypothesis import strategies as st


def test_only_invalid_bytes_and_their_lookalikes_change() -> None:
    assert escape_name(b"d\xff0") == r"d\xff0"
    assert escape_name(rb"d\xff0") == r"d\x5cxff0"
    for text in ("/mnt/é", r"/run/dev-disk-by\x2dlabel", r"\\server\share", r"\x5c"):
        assert escape_name(text.encode()) == text


@pytest.mark.slow
@given(st.lists(st.sampled_from([b"\\", b"x5c", b"xff", b"\xff", b"\xc3", b"\xa9", b"a"])).map(b"".join))
def test_unescaping_restores_any_name(raw: bytes) -> None:
    assert unescape_name(escape_name(raw)) == raw
