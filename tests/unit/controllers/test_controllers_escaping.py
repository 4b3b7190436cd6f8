"""Names that are not UTF-8 are shown as text and can be recovered from it."""

import pytest
from covey.controllers.builtin.escaping import escaped, unescaped
from hypothesis import given
from hypothesis import strategies as st


def test_only_invalid_bytes_and_their_lookalikes_change() -> None:
    assert escaped(b"d\xff0") == r"d\xff0"
    assert escaped(rb"d\xff0") == r"d\x5cxff0"
    for text in ("/mnt/é", r"/run/dev-disk-by\x2dlabel", r"\\server\share", r"\x5c"):
        assert escaped(text.encode()) == text


@pytest.mark.slow
@given(st.lists(st.sampled_from([b"\\", b"x5c", b"xff", b"\xff", b"\xc3", b"\xa9", b"a"])).map(b"".join))
def test_unescaping_restores_any_name(raw: bytes) -> None:
    assert unescaped(escaped(raw)) == raw
