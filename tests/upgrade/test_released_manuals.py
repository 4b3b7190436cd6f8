"""The examples in the previous release's manual end with the same exit codes today. Part of long suite `upgrade`.

The pages and the example packages come from the git history. Output is not compared, since messages may be reworded.
"""

import subprocess
import tempfile
from collections.abc import Iterator
from pathlib import Path
from typing import NamedTuple

import pytest
from support.manual import BLOCK, ROOT, run_page
from upgrade.releases import PREVIOUS

pytestmark = [pytest.mark.long, pytest.mark.cluster]


class Correction(NamedTuple):
    """An example that is meant to behave differently today, and the text that runs in its place."""

    page: str
    released: str
    current: str
    reason: str


CORRECTIONS: list[Correction] = [
    Correction(
        "docs/develop/durable-events.md",
        "$ covey queue unsubscribe audit",
        "$ covey queue unsubscribe audit --yes",
        "The command asks before a topic loses its last queue, because its durable publishes then fail.",
    ),
]


def git(*arguments: str) -> bytes:
    return subprocess.check_output(["git", *arguments], cwd=ROOT)


def pages_with_examples() -> Iterator[object]:
    """Yield one test case for each page that has something to run."""
    for page in git("ls-tree", "-r", "--name-only", PREVIOUS, "README.md", "docs").decode().splitlines():
        text = git("show", f"{PREVIOUS}:{page}").decode() if page.endswith(".md") else ""
        if any(block[1] in ("sh", "console", "python") for block in BLOCK.finditer(text)):
            yield pytest.param(page, text, id=page)


@pytest.mark.parametrize(("page", "text"), list(pages_with_examples()))
def test_the_examples_of_a_released_page_run(page: str, text: str, tmp_path: Path) -> None:
    for correction in CORRECTIONS:
        if correction.page == page:
            assert text.count(correction.released) == 1, correction
            text = text.replace(correction.released, correction.current)
    subprocess.run(["tar", "-x", "-C", tmp_path], input=git("archive", PREVIOUS, "examples"), check=True)
    with tempfile.TemporaryDirectory(prefix="cv") as directory:  # The path of `tmp_path` is too long for sockets.
        run_page(Path(page).name, text, Path(directory), tmp_path / "examples", compare_output=False)
