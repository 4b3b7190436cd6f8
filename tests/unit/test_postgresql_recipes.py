"""Each block of the manual's recipes for PostgreSQL stops at a failed step, also in a shell that would go on."""

import re
import shutil
import subprocess
import textwrap
from pathlib import Path

import pytest
from support.manual import ROOT

FAKE_PROGRAMS = """
PATH=/absent
step() {{
    printf '%s\\n' "$1" >> steps
    mapfile steps < steps
    [ "${{#steps[@]}}" != {failing} ]
}}
command_not_found_handle() {{ step "$1" || return; [[ "$*" != *pg_is_in_recovery* ]] || echo f; }}
cd() {{ step cd; }}
test() {{ step test; }}
pg_ctlcluster() {{ if [ "$3" = status ]; then ! step status; else step start; fi; }}
"""
"""No real program is found, and the step with the number `failing` fails."""


def read_recipes() -> list[object]:
    recipes = []
    for page in ("postgresql.md", "postgresql-recipes.md"):
        text = (ROOT / "docs/operate" / page).read_text()
        for match in re.finditer(r"^ *```\n(.*?)^ *```$", text, re.MULTILINE | re.DOTALL):
            block, line = textwrap.dedent(match[1]), text.count("\n", 0, match.start()) + 1
            if not block.startswith(("covey: 1", "controllers:", "defaults")):
                recipes.append(pytest.param(block, id=f"{page}:{line}"))
    return recipes


@pytest.mark.parametrize("block", read_recipes())
def test_a_recipe_stops_at_each_failed_step(block: str, tmp_path: Path) -> None:
    # The shell itself opens the targets of redirections, so each path becomes a file of the test's directory.
    script = re.sub(r"(?<![\w$])/(?:etc|var|usr)[\w/.-]*", "file", block)
    log = tmp_path / "steps"

    def run(failing: int) -> tuple[int, list[str]]:
        log.write_text("")
        command = [str(shutil.which("bash")), "-c", FAKE_PROGRAMS.format(failing=failing) + script]
        return subprocess.run(command, cwd=tmp_path, timeout=30, check=False).returncode, log.read_text().split()

    code, steps = run(0)
    assert code == 0 and steps
    for failing in range(1, len(steps) + 1):
        code, executed = run(failing)
        assert code != 0 and executed == steps[:failing]
