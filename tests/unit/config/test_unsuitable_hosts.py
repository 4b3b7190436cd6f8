"""A host on which covey cannot run is told so in a sentence, before anything is created."""

import shutil
import subprocess
import sys
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[3]


@pytest.mark.parametrize(
    "use", ["covey.connect", "from covey import connect_sync", "import covey.cli; covey.cli.run()"]
)
def test_another_operating_system_is_refused(use: str) -> None:
    program = f"import sys, time; sys.platform = 'darwin'; del time.CLOCK_BOOTTIME; import covey; {use}"
    result = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True, check=False)
    assert result.returncode == 1
    assert "covey runs only on Linux" in result.stderr.splitlines()[-1]


def make_demo(directory: Path, *arguments: str) -> subprocess.CompletedProcess[str]:
    for name in ("Makefile", "pyproject.toml", ".python-version"):
        shutil.copy(ROOT / name, directory)
    command = ["env", "--unset=MAKEFLAGS", "--unset=PYTHON", "make", "demo", *arguments]
    return subprocess.run(command, cwd=directory, capture_output=True, text=True, check=False)


def test_make_creates_nothing_with_an_unsuitable_python(tmp_path: Path) -> None:
    result = make_demo(tmp_path, "PYTHON=false")
    assert result.returncode != 0
    assert "covey needs Python 3.14 or later" in result.stderr
    assert not (tmp_path / ".venv").exists()


def test_make_chooses_the_first_suitable_python(tmp_path: Path) -> None:
    result = make_demo(tmp_path, "--dry-run", f"PYTHON_CANDIDATES=false no-such-python {sys.executable} true")
    assert f"{Path(sys.executable).resolve()} -m venv" in result.stdout
