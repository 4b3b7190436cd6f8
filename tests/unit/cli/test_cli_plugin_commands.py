"""A plugin's command takes the global options, and is listed in the help and in completion."""

import json
import sys
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest
from covey.cli.core import plugin_commands
from covey.cli.root import root
from covey.errors import Timeout, UsageError, WrongCluster

PLUGIN = """
import asyncio, os, signal
import click, covey

def report(**parameters):
    output = click.get_current_context().meta.get("covey.output")
    click.echo(" ".join(map(str, [os.environ["COVEY_STATE"], output, *parameters.values()])))

@click.group(help="Manage lamps.\\n\\nMore text.")
@click.pass_context
def lamps(context):
    if context.obj is None:
        context.obj = os.environ["COVEY_STATE"]

@lamps.command()
@click.pass_obj
def on(state_of_group):
    report(state=state_of_group)

class Guessing(click.Group):
    def resolve_command(self, context, words):
        return super().resolve_command(context, ["on", *words[1:]])

async def hang():
    if 3000 < signal.getitimer(signal.ITIMER_REAL)[0] <= 3600:
        signal.setitimer(signal.ITIMER_REAL, 0.01)  # The hour passes once the event loop runs.
    await asyncio.sleep(30)

@covey.hookimpl
def covey_commands():
    own = [click.Option(["-o", "--outfile"]), click.Option(["--timeout"]), click.Argument(["state"])]
    passing = {"ignore_unknown_options": True}
    return [
        lamps,
        Guessing("guess", [on]),
        click.Command("where", callback=report),
        click.Command("own", callback=report, params=own),
        click.Command("wrap", passing, callback=report, params=[click.Argument(["words"], nargs=-1)]),
        click.Command("hang", callback=lambda: asyncio.run(hang()), hidden=True),
        click.Command("node", help="Cannot replace a built-in command."),
    ]
"""


@pytest.fixture(autouse=True)
def install(covey: Any, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Callable[[str, str], None]]:
    """Install the plugin above, and return a function that installs another."""
    names = []

    def install(name: str, code: str) -> None:
        info = tmp_path / name / f"{name}-1.dist-info"
        info.mkdir(parents=True)
        (info / "METADATA").write_text(f"Metadata-Version: 2.1\nName: {name}\nVersion: 1\n")
        (info / "entry_points.txt").write_text(f"[covey]\n{name} = {name}\n")
        (info.parent / f"{name}.py").write_text(code)
        monkeypatch.syspath_prepend(info.parent)
        names.append(name)

    monkeypatch.setenv("COVEY_STATE", "/default")
    monkeypatch.setattr(root, "_plugins", None)
    monkeypatch.setattr(root, "_plugin_failures", ())
    monkeypatch.setattr(plugin_commands, "LISTING_SECONDS", 60)
    install("lamp_commands", PLUGIN)
    yield install
    for name in names:
        sys.modules.pop(name, None)


def complete(covey: Any, line: str) -> list[str]:
    variables = {"_COVEY_COMPLETE": "bash_complete", "COMP_WORDS": line, "COMP_CWORD": str(line.count(" "))}
    return [row.partition(",")[2] for row in covey(env=variables).stdout.splitlines()]


@pytest.mark.parametrize(
    ("line", "expected"),
    [
        ("where", "/default table"),
        ("--state /a -o json where", "/a json"),
        ("where --state /a -o yaml --timeout 1h", "/a yaml"),
        ("--state /a where --state /b", "/b table"),
        ("lamps --state /a on", "/a table /a"),
        ("lamps on --state /a -o json", "/a json /a"),
        ("own -o file --timeout 5 idle --state /a", "/a table file 5 idle"),
        ("--state /a wrap -o x --state y", "/a table ('-o', 'x', '--state', 'y')"),
    ],
)
def test_the_global_options_apply_unless_the_plugin_has_its_own(line: str, expected: str, covey: Any) -> None:
    result = covey(*line.split())
    assert (result.exit_code, result.stdout) == (0, f"{expected}\n"), result.stderr


def test_a_relative_state_directory_survives_a_change_of_directory(covey: Any) -> None:
    assert covey("--state", "n1", "where").stdout == f"{Path.cwd()}/n1 table\n"


def test_an_option_that_cannot_be_applied_is_refused(covey: Any) -> None:
    result = covey("guess", "anything", "--state", "/a")
    assert (result.exit_code, result.stdout) == (UsageError.exit_code, "")
    assert "put it before" in result.stderr


def test_the_command_runs_only_in_the_named_cluster(covey: Any, bus: Any) -> None:
    assert covey("--cluster", "lab", "where", "--state", "/a").stdout == "/a table\n"
    assert bus.state == Path("/a")
    refused = covey("where", "--cluster", "other")
    assert (refused.exit_code, refused.stdout) == (WrongCluster.exit_code, "")
    assert "--state DIR" in covey("--cluster", "other", "where", "--help").stdout


def test_the_timeout_interrupts_the_command(covey: Any) -> None:
    result = covey("hang", "--timeout", "1h", "-o", "json")
    assert result.exit_code == Timeout.exit_code
    assert json.loads(result.stdout)["error"]["code"] == Timeout.code


def test_help_and_completion_list_the_commands_that_can_run(covey: Any) -> None:
    built_in, _, added = covey("--help").stdout.partition("From plugins:\n")
    assert [row.split()[0] for row in added.splitlines()] == ["lamps", "guess", "where", "own", "wrap"]
    assert "Manage lamps.\n" in added
    assert "\n  node " in built_in
    assert complete(covey, "covey la") == ["lab", "lamps"]
    assert complete(covey, "covey lamps on --st") == ["--state"]


HOOK = "import click, covey\n@covey.hookimpl\ndef covey_commands():\n    return {}\n"
ONE_COMMAND = "click.Command('solo', callback=lambda: click.echo('done'))"


def test_the_hook_may_return_one_command(covey: Any, install: Callable[[str, str], None]) -> None:
    install("one_command", HOOK.format(ONE_COMMAND))
    assert covey("solo").stdout == "done\n"


@pytest.mark.slow
@pytest.mark.parametrize(("result", "problem"), [(ONE_COMMAND, ""), ("'solo'", "returned str, not list")])
def test_plugin_check_calls_the_hook(result: str, problem: str, covey: Any, tmp_path: Path) -> None:
    project = '[project]\nname = "x"\ndependencies = ["covey"]\n[project.entry-points.covey]\nsolo = "solo"\n'
    (tmp_path / "pyproject.toml").write_text(project)
    (tmp_path / "solo.py").write_text(HOOK.format(result))
    checked = covey("plugin", "check", str(tmp_path))
    assert checked.exit_code == (10 if problem else 0) and problem in checked.stdout


@pytest.mark.slow
@pytest.mark.parametrize("code", ["print('noise'); 1 / 0", "raise SystemExit(3)", "import time; time.sleep(3600)"])
def test_a_broken_or_slow_plugin_does_not_hide_the_others(
    code: str, covey: Any, install: Callable[[str, str], None], monkeypatch: pytest.MonkeyPatch
) -> None:
    assert "lamps" in covey("--help").stdout
    install("a_broken_one", code)
    if "sleep" in code:
        monkeypatch.setattr(plugin_commands, "LISTING_SECONDS", 1.0)
    result = covey("--help")
    assert result.exit_code == 0
    assert "Manage lamps." in result.stdout and "noise" not in result.stdout
