"""The explorer's steps cover the command tree, and can be printed, replayed and shortened."""

import re
from collections.abc import Iterator
from pathlib import Path

import click
import pytest
from covey.cli.root import root
from covey.cli.web.queries import COMMANDS as WEB_QUERIES

from explore.known import REPRODUCTIONS
from explore.run import episode_of, shorten
from explore.steps import KINDS, Step, parse_steps

READ_ONLY = {
    *(f"{noun} {verb}".strip().replace("/", " ") for noun, verbs in WEB_QUERIES.items() for verb in verbs),
    *("cluster drift", "failover history", "registry backups", "registry watch"),
    "cluster rollout status",
    *("condition examples", "condition test", "group transcript", "group watch", "resource wait", "resource watch"),
    *("config schema", "config show", "plugin check", "plugin docs", "plugin schema", "lab status"),
    *("explain", "metrics", "ping", "subscribe", "support-bundle", "top", "version", "web"),
}

_LAB = "It manages a lab's processes. The explorer runs its own nodes, and has steps for the same faults."
_FILES = "It writes files for a person, and does not change a running cluster."

WITHOUT_STEP = {
    **dict.fromkeys(("lab up", "lab down", "lab start", "lab stop", "lab kill", "lab pause", "lab resume"), _LAB),
    **dict.fromkeys(("lab cut", "lab heal", "lab run"), _LAB),
    **dict.fromkeys(("lab clone", "lab swap-disk"), "It boots copies of a lab's disks, and leaves the cluster alone."),
    **dict.fromkeys(("node init", "node install", "cluster secret new", "config check"), _FILES),
    **dict.fromkeys(("plugin new", "plugin types"), _FILES),
    **dict.fromkeys(("plugin dev", "plugin test"), "It runs a throwaway node of its own."),
    **dict.fromkeys(("registry adopt", "registry accept-rollback"), "It needs the etcd engine; see long suite `etcd`."),
    "node start": "Every boot of a host runs it, or in this process the function behind it.",
    "run": "It runs a program of the user's. The step `start_app` runs an app in the explorer's process.",
    "node restart": "It needs systemd; see `make long-test SUITE=ha`.",
    "failover fence": "It needs a fence device, and the explorer's services have commands; see long suite `ha`.",
    "group join": "It streams until it is stopped. The step `join_group` joins through the same client.",
}
"""The commands that change something but have no step, with the reason."""


def leaf_commands(group: click.Group, prefix: str = "") -> Iterator[str]:
    context = click.Context(group)
    for name in group.list_commands(context):
        command = group.get_command(context, name)
        if isinstance(command, click.Group):
            yield from leaf_commands(command, f"{prefix}{name} ")
        else:
            yield prefix + name


def test_every_command_that_changes_something_has_a_step_or_a_reason() -> None:
    with_step = {command for kind in KINDS.values() for command in kind.commands}
    assert set(leaf_commands(root)) == with_step | READ_ONLY | WITHOUT_STEP.keys()
    assert not with_step & (READ_ONLY | WITHOUT_STEP.keys())


def test_the_seeds_draw_every_step_and_every_one_line_command() -> None:
    steps = [step for seed in range(400) for step in episode_of(seed).steps]
    assert {step.name for step in steps} >= {name for name, kind in KINDS.items() if kind.weight}
    lines = {step.arguments["line"] for step in steps if "line" in step.arguments}
    for kind in KINDS.values():
        for command in kind.commands if "line" in kind.parameters else ():
            assert any(line.startswith(command) for line in lines), command


def test_printed_steps_read_back_unchanged() -> None:
    for seed in range(50):
        steps = episode_of(seed).steps
        assert steps == episode_of(seed).steps
        assert parse_steps("\n".join(map(str, steps))) == steps


@pytest.mark.parametrize("name", REPRODUCTIONS)
def test_the_steps_of_known_faults_exist(name: str) -> None:
    assert parse_steps(REPRODUCTIONS[name].steps)


@pytest.mark.parametrize(("text", "message"), [("sleep", "no step named 'sleep'"), ("wait for=3", "takes: seconds")])
def test_an_invalid_step_is_refused(text: str, message: str) -> None:
    with pytest.raises(ValueError, match=message):
        parse_steps(text)


def test_shortening_keeps_only_the_steps_that_matter() -> None:
    steps = [Step("wait", {"seconds": seconds}) for seconds in range(30)]
    needed = [steps[3], steps[17], steps[18]]
    assert shorten(steps, lambda candidate: all(step in candidate for step in needed), 60) == needed


def test_no_step_asks_for_the_safety_that_is_the_default() -> None:
    option = re.compile(r"--if-safe|--if-reversible|--hold|if_safe=True|if_reversible=True")
    assert [
        path.name for path in (Path(__file__).parent / "areas").glob("*.py") if option.search(path.read_text())
    ] == []
