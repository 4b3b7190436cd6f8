"""How `covey lock` separates its own options from those of the wrapped command."""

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
        "./backup --no-wait",
        "pg_dump -- -h HOST",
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
