"""A closed or full standard output causes no traceback, and the command fails only if output was lost."""

import subprocess
import sys

import pytest


@pytest.mark.slow
@pytest.mark.parametrize(
    ("arguments", "code"),
    [
        ("version >&-", 0),
        ("version >&- 2>&- <&-", 0),
        ("explain nosuch.code >&-", 4),
        ("-o json version >/dev/full", 1),
    ],
)
def test_unwritable_output_causes_no_traceback(arguments: str, code: int) -> None:
    command = ["sh", "-c", f"{sys.executable} -m covey.cli {arguments}"]
    result = subprocess.run(command, capture_output=True, text=True, check=False)
    assert "Traceback" not in result.stderr and "Exception" not in result.stderr
    assert result.returncode == code
