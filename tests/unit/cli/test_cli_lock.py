"""How `covey lock` separates its own options from those of the wrapped command."""

from __future__ import annotations

from typing import Any

import pytest
from covey.cli.locks.lock import command
from covey.cli.root import root

DEFAULTS = {"name": "job", "ttl": 10.0, "grace": None, "no_wait": False, "conflict_exit_code": None, "hold": None}


def parse(line: str) -> tuple[str, dict[str, Any]]:
    """Return the command, and the parameters that differ from their defaults."""
    parent = root.make_context("covey", ["lock", *line.split()])
    parameters = command.make_context("lock", line.split(), parent).params
    words = " ".join(parameters.pop("words"))
    return words, {name: value for name, value in parameters.items() if value != DEFAULTS[name]}


@pytest.mark.parametrize(
    "words",
    [
        "pg_dump -h HOST",
        "ls --help",
        "kubectl get -o json -o yaml --timeout 5s --cluster a",
        "curl -s --ttl 5s --no-wait",
        "job --hold 1m --conflict-exit-code 3",
        "git log -- file",
        "kubectl exec pod -- ls -l",
        "grep -e x -- -file",
        "cat -",
    ],
)
@pytest.mark.parametrize("before", ["job", "job --", "-- job"])
def test_words_after_the_command_are_the_commands(before: str, words: str, capsys: pytest.CaptureFixture[str]) -> None:
    assert parse(f"{before} {words}") == (words, {})
    assert capsys.readouterr() == ("", "")


@pytest.mark.parametrize(
    "before", ["--ttl 30s --no-wait job", "job --ttl 30s --no-wait", "--ttl=30s job -o json --no-wait --"]
)
def test_options_may_come_before_or_after_the_name(before: str) -> None:
    assert parse(f"{before} echo -n") == ("echo -n", {"ttl": 30.0, "no_wait": True})


@pytest.mark.parametrize(
    ("line", "words", "parameters"),
    [
        ("job ./backup --no-wait", "./backup", {"no_wait": True}),
        ("job ./backup all --ttl=30s --grace 1s", "./backup all", {"ttl": 30.0, "grace": 1.0}),
        ("job pg_dump -- -h HOST", "pg_dump -h HOST", {}),
        ("job pg_dump --no-wait -- -h HOST", "pg_dump -h HOST", {"no_wait": True}),
    ],
)
def test_released_lines_keep_their_meaning_with_a_warning(
    line: str, words: str, parameters: dict[str, Any], capsys: pytest.CaptureFixture[str]
) -> None:
    assert parse(line) == (words, parameters)
    assert capsys.readouterr().err.count("warning: covey took words after the command") == 1


def test_a_separator_gives_the_command_options_that_are_named_like_coveys() -> None:
    assert parse("job -- ./backup --no-wait") == ("./backup --no-wait", {})
