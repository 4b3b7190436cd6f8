"""The set of commands is stable, and each has help text and examples."""

import re
from pathlib import Path

import click
import pytest
from covey.cli.root import COMMANDS_BY_TASK, root
from support.command_tree import LEAVES, TREE

ROOT = Path(__file__).resolve().parents[3]
GROUPS = {
    "lab": "up down status kill stop start pause resume cut heal clone swap-disk run",
    "node": "init start prepare define undefine readmit replace forget modify ls show online offline move verdict "
    "boot-log install restart",
    "cluster": "define undefine modify ls status online offline wait-for views balance apply dump "
    "history diff rollback check resume drift",
    "cluster rollout": "status retry",
    "cluster secret": "new rotate retire",
    "registry": "status get put delete ls txn watch define-server undefine-server online offline export import backup "
    "backups restore adopt force accept-rollback locks quota",
    "failover": "define undefine ls why move pause resume clear stop start restart promote standby unstandby history "
    "fence",
    "lease": "grant renew revoke show ls",
    "queue": "ls show put retry rm pause resume subscribe unsubscribe disown",
    "network": "define modify undefine ls priority explain traffic measure",
    "subnet": "define modify undefine ls",
    "address": "define modify undefine ls",
    "liveness": "status paths",
    "group": "ls show watch join expel state propose broadcast transcript",
    "resource": "classes class ls show set define undefine keep run actions wait cancel watch refresh",
    "condition": "define undefine ls show clear silence unsilence silences test examples",
    "response": "define undefine ls show test",
    "plugin": "ls why restart log-level dev block unblock purge new check test docs types schema",
    "config": "check show schema",
    "bus": "services status subscriptions",
    "log": "audit show",
    "tap": "read play snap hist dissector",
}
STANDALONE_COMMANDS = (
    "lock run components call publish subscribe ping tap top web metrics reload doctor support-bundle explain version"
)


def test_command_tree_matches_the_expected_list() -> None:
    expected = {f"covey {group} {name}" for group, names in GROUPS.items() for name in names.split()}
    expected |= {f"covey {name}" for name in STANDALONE_COMMANDS.split()}
    assert expected == set(LEAVES)


def test_help_lists_every_command_once_under_a_task() -> None:
    context = click.Context(root, info_name="covey")
    sections = [section.partition(":\n") for section in root.get_help(context).split("\n\n")]
    tasks = {title: re.findall(r"^  (\S+)", rows, re.M) for title, _, rows in sections if title in COMMANDS_BY_TASK}
    assert sorted(name for names in tasks.values() for name in names) == sorted(root.list_commands(context))
    assert "tap" in tasks["Watch the bus"]


@pytest.mark.parametrize("path", sorted(TREE))
def test_every_command_has_help_and_examples(path: str) -> None:
    command = TREE[path]
    context = click.Context(command, info_name=path, terminal_width=50)
    text = command.get_help(context)
    assert command.help, f"{path} has no help"
    assert len(command.help.split()) > 4, f"the help of {path} is too short"
    if path in LEAVES:
        examples = getattr(command, "examples", [])
        assert any(path.removeprefix("covey ") in example for example in examples), f"{path} has no example"
        for example in examples:
            assert f"  {example}" in text.splitlines(), "an example must be on one line, so that it can be pasted"


def is_command(line: str) -> bool:
    """Return whether a possibly incomplete command line uses only existing commands and options."""
    words = line.split()
    path = next(path for end in (4, 3, 2, 1) if (path := " ".join(words[:end])) in TREE)
    parameters = TREE[path].params
    options = {option for parameter in parameters for option in (*parameter.opts, *parameter.secondary_opts)}
    rest = words[len(path.split()) :]
    if path == "covey lock":  # The options after the lock's name and the program are the program's.
        rest = rest[:2]
    unknown = {word for word in rest if re.match(r"--?[a-z]", word)} - {*options, "--help"}
    return not unknown and not (rest and isinstance(TREE[path], click.Group))


def test_pages_name_commands_that_exist() -> None:
    """Check the commands in prose and tables; other tests execute those in code blocks."""
    pages = [ROOT / "README.md", *(ROOT / "docs").rglob("*.md")]
    pages.remove(ROOT / "docs/reference/commands.md")  # It is generated from the commands.
    mentions = [(page.name, line) for page in pages for line in re.findall(r"`(covey [a-z][^`]*)`", page.read_text())]
    assert len(mentions) > 100
    assert not [(page, line) for page, line in mentions if not is_command(line)]


@pytest.mark.parametrize("path", sorted(LEAVES))
def test_every_command_takes_the_common_options(path: str) -> None:
    names = {option for parameter in LEAVES[path].params for option in parameter.opts}
    assert {"-o", "--state", "--timeout", "--cluster"} <= names
