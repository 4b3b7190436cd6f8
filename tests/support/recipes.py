"""Reads the modules of docs/develop/recipes.md, and runs a module in a process of its own."""

import re
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from covey.testing import Node

from .manual import ROOT
from .waiting import block_until

COVEY_RUN = ("covey.cli", "run", "recipe:app")


def read_recipe(name: str) -> str:
    page = (ROOT / "docs/develop/recipes.md").read_text()
    [code] = re.findall(rf"^cat > {name} <<'END'\n(.*?)^END$", page, re.MULTILINE | re.DOTALL)
    return code


@contextmanager
def running(
    code: str, command: tuple[str, ...], node: Node, directory: Path, until: str
) -> Iterator[subprocess.Popen[bytes]]:
    """Run a module, and wait for a text in its output, which goes to the file `log`."""
    (directory / "recipe.py").write_text(code)
    log = directory / "log"
    arguments = [sys.executable, "-m", *command]
    with (
        log.open("wb") as output,
        subprocess.Popen(arguments, cwd=directory, env=node.environment, stdout=output, stderr=output) as process,
    ):
        try:
            block_until(lambda: until in log.read_text() or process.poll() is not None)
            assert process.poll() is None
            yield process
        finally:
            process.kill()
            print(log.read_text())
