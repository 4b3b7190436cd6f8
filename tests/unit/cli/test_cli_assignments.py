"""Values of resources and actions that come from files and prompts."""

from pathlib import Path

import pytest
from covey.cli.resource.assignments import read_assignments
from covey.errors import CoveyError


@pytest.mark.parametrize(
    ("content", "value"), [(b"a=b", "a=b"), (b" a \n", " a "), (b"a\r\n", "a"), (b"a\nb\n\n", "a\nb\n")]
)
def test_only_the_final_newline_of_a_file_is_dropped(tmp_path: Path, content: bytes, value: str) -> None:
    (tmp_path / "secret").write_bytes(content)
    assert read_assignments(("A=1",), (f"B={tmp_path / 'secret'}",), ()) == {"A": "1", "B": value}


@pytest.mark.parametrize(
    ("files", "prompts", "message"),
    [
        (("A=-",), (), "A is given twice"),
        ((), ("A",), "A is given twice"),
        (("B",), (), "is not NAME=FILE"),
        (("B=-", "C=-"), (), "only once"),
        (("B=-",), ("C",), "only once"),
        (("B=/dev/null",), (), "is empty"),
        (("B=/dev/null/absent",), (), "cannot read"),
        ((), ("B=secret",), "takes only a name"),
        ((), ("B",), "needs a terminal"),
    ],
)
def test_a_bad_source_is_refused(files: tuple[str, ...], prompts: tuple[str, ...], message: str) -> None:
    with pytest.raises(CoveyError, match=message):
        read_assignments(("A=1",), files, prompts)
