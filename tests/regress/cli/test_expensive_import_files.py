"""A small import file is refused without first being expanded or scanned many times over."""

from pathlib import Path

import pytest
from covey.cli.registry.file_formats import read_export
from covey.errors import InvalidFile


def nested_aliases(levels: int) -> str:
    lines = [f"  /app/{level + 1}: &a{level + 1} [{', '.join([f'*a{level}'] * 10)}]\n" for level in range(levels)]
    return "covey: 1\nkeys:\n  /app/0: &a0 0\n" + "".join(lines)


@pytest.mark.slow
def test_the_limit_on_aliases_depends_on_the_size_of_the_file(tmp_path: Path) -> None:
    path = tmp_path / "export.yaml"
    path.write_text(nested_aliases(3))
    assert read_export(str(path))["/app/3"][9][9] == [0] * 10
    path.write_text(nested_aliases(9))
    with pytest.raises(InvalidFile, match=r"more than 101\d\d\d values after alias expansion"):
        read_export(str(path))


@pytest.mark.slow
def test_the_search_for_the_end_line_does_not_backtrack(tmp_path: Path) -> None:
    """A search that reads to the end of the file from each of these lines takes hours."""
    path = tmp_path / "export.yaml"
    path.write_text("covey: 2\n" + "end: {\n" * 1_000_000)
    with pytest.raises(InvalidFile, match="is truncated"):
        read_export(str(path))
