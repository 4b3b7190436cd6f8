"""Runs the examples of a page of the manual as one shell script, which also compares their output.

CONTRIBUTING.md describes the blocks, and the comments that hide waits and assertions from the reader.
"""

import os
import re
import shlex
import signal
import subprocess
import sys
from contextlib import suppress
from pathlib import Path

from support.nodes.fake_packages import PIP, put_example
from support.nodes.forked_cli import put_covey

ROOT = Path(__file__).resolve().parents[2]
PAGES = [ROOT / "README.md", *sorted((ROOT / "docs").rglob("*.md"))]
REQUIRED_EXAMPLES = dict.fromkeys(("resources.md", "declared-resources.md", "rollouts.md"), "controller-notes")
"""The example package to install before running a page."""

BLOCK = re.compile(r"^```(\w+)\n(.*?)^```$", re.MULTILINE | re.DOTALL)
_PART = re.compile(
    r"^```(?P<language>\w*)\n(?P<text>.*?)^```$(?:\n\n```text\n(?P<output>.*?)^```$)?"
    r"|^<!-- (?P<comment>sh|retry|exit)\s(?P<argument>.*?)-->$",
    re.MULTILINE | re.DOTALL,
)
_COMMAND = re.compile(r"^\$ ((?:.*\\\n)*.*)\n((?:(?!\$ ).*\n)*)", re.MULTILINE)
_VOLATILE = re.compile(r"(\.\.\.|\b[0-9a-f]{8,}\b|(?<![\w.])\d(?:[\d.:,TZ-]*[\dZ])?| +)")

RETRY_SECONDS = 60

_CHECK = r"""
check_output() {  # command, exit code, pattern, seconds
    local start=$SECONDS code
    while :; do
        code=0
        eval "$1" >"$CAPTURED" 2>&1 || code=$?
        if [ "$code" = "$2" ] && { cat "$CAPTURED"; echo; } | grep -Pzq -e "$3"; then return; fi
        [ $((SECONDS - start)) -lt "$4" ] || break
        if [ $((SECONDS - start)) -lt 2 ]; then sleep 0.3; else sleep 1; fi
    done
    if [ "$code" = "$2" ] && [ "$COMPARE_OUTPUT" = False ]; then return; fi
    printf 'the manual shows another result of: %s\nexit code %s, and this output:\n' "$1" "$code"
    cat "$CAPTURED"
    exit 1
}
"""


def output_pattern(shown: str) -> str:
    """Return a regular expression for the outputs that differ from the shown one only in numbers, ids and spacing."""

    def translate(index: int, part: str) -> str:
        if index % 2 == 0:
            return re.escape(part)
        if part == "...":
            return r"[^\n]*"
        return " +" if part.isspace() else r"[0-9a-f][0-9a-f.:,TZ-]*"

    pattern = ""
    for line in filter(None, map(str.strip, shown.splitlines())):
        parts = "".join(translate(index, part) for index, part in enumerate(_VOLATILE.split(line)))
        pattern += r"(?:[^\n]*\n)*" if line == "..." else rf"\s*{parts} *\n"
    return rf"\A{pattern}\s*\Z"


def build_script(text: str, directory: Path, compare_output: bool = True) -> list[str]:
    """Return the commands that run a page in a directory, to which its programs are written.

    Without `compare_output`, only exit codes decide. A retried command is a wait, so it still waits for its output.
    """
    script = [f"CAPTURED={shlex.quote(str(directory / '.captured'))}", f"COMPARE_OUTPUT={compare_output}", _CHECK]
    code = seconds = 0
    for number, part in enumerate(_PART.finditer(text)):
        if part["comment"] == "sh":
            script.append(require_failures(part["argument"]))
        elif part["comment"] == "retry":
            seconds = RETRY_SECONDS
        elif part["comment"] == "exit":
            code = int(part["argument"])
        elif part["language"] == "sh":
            script.append(require_failures(part["text"]))
        elif part["language"] in ("console", "python"):
            if part["language"] == "console":
                commands = _COMMAND.findall(part["text"])
            else:
                (directory / f"block{number}.py").write_text(part["text"])
                commands = [(f"{sys.executable} -W error block{number}.py", part["output"] or "...")]
            for index, (command, shown) in enumerate(commands, 1):
                last = (code, seconds) if index == len(commands) else (0, 0)
                script.append(shlex.join(map(str, ["check_output", command, last[0], output_pattern(shown), last[1]])))
            code = seconds = 0
    return script


def require_failures(script: str) -> str:
    """Make `COMMAND || test $? = N` fail if the command succeeds, which the shell would accept."""
    return script.replace("|| test $? =", '&& { echo "line $LINENO should have failed"; exit 1; } || test $? =')


def run_page(
    name: str, text: str, directory: Path, examples: Path = ROOT / "examples", compare_output: bool = True
) -> None:
    """Run a page with this checkout's covey, in an empty directory. `examples` has the packages that pages need."""
    script = ["set -e", "trap 'covey lab down >/dev/null 2>&1 || true' EXIT"]
    script += build_script(text, directory, compare_output)
    site = directory / "site"
    environment = {
        **os.environ,
        "PATH": f"{directory / 'bin'}:{Path(sys.executable).parent}:{os.environ['PATH']}",
        "PYTHONPATH": str(site),
        **PIP,
        "PIP_TARGET": str(site),
    }
    environment.pop("COVEY_STATE", None)
    environment.pop("PYTEST_ADDOPTS", None)  # It would change the output of the examples that run pytest.
    if name in REQUIRED_EXAMPLES:
        put_example(site, examples / REQUIRED_EXAMPLES[name])
    put_covey(directory / "bin")
    _run_script(script, directory, environment)


def _run_script(script: list[str], directory: Path, environment: dict[str, str]) -> None:
    """Run a shell script in its own process group, and kill whatever it leaves behind."""
    with (directory / "output").open("w+") as output:
        shell = subprocess.Popen(
            ["bash", "-c", "\n".join(script)],
            cwd=directory,
            env=environment,
            stdin=subprocess.DEVNULL,
            stdout=output,
            stderr=output,
            start_new_session=True,
        )
        try:
            code: int | str = shell.wait(240)
        except subprocess.TimeoutExpired:
            code = "none (timed out)"
        finally:
            _end_process_group(shell)
        output.seek(0)
        assert code == 0, f"exit code {code}\n{output.read()}"


def _end_process_group(shell: subprocess.Popen[bytes]) -> None:
    """End a script, also after Ctrl-C, which does not reach its session."""
    if shell.poll() is None:
        os.killpg(shell.pid, signal.SIGTERM)  # Its EXIT trap stops the lab.
        with suppress(subprocess.TimeoutExpired):
            shell.wait(60)
    with suppress(ProcessLookupError):
        os.killpg(shell.pid, signal.SIGKILL)
    shell.wait()


def read_blocks(page: str, title: str) -> list[str]:
    """Return the blocks without a language under a heading. They are for real hosts."""
    section = (ROOT / "docs/operate" / page).read_text().partition(f"## {title}\n")[2].partition("\n## ")[0]
    blocks = re.findall(r"^```\n(.*?)^```$", section, re.MULTILINE | re.DOTALL)
    assert blocks, f"{page} has no commands under '{title}'"
    return blocks
