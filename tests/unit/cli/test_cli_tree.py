"""The set of commands is stable, and each has help text and examples."""

from __future__ import annotations

import re
from collections.abc import Iterator
from pathlib import Path

import click
import pytest
from covey.cli.root import root

ROOT = Path(__file__).resolve().parents[3]
NAMED = {
    "lab": "up down status kill stop start pause resume cut heal clone swap-disk run",
    "node": "init start prepare define undefine readmit forget modify ls show online offline move verdict "
    "boot-log install",
    "cluster": "define undefine modify ls status online offline wait-for views balance apply dump",
    "cluster secret": "new rotate retire",
    "registry": "status get put delete ls txn watch define-server undefine-server online offline export import backup "
    "restore force accept-rollback locks",
    "failover": "define undefine ls why move pause resume clear",
    "lease": "grant renew revoke show ls",
    "network": "define modify undefine ls priority explain traffic measure",
    "subnet": "define modify undefine ls",
    "address": "define modify undefine ls",
    "liveness": "status paths",
    "group": "ls show watch join expel state propose broadcast transcript",
    "resource": "classes class ls show set define undefine run actions wait cancel watch refresh",
    "condition": "define undefine ls show clear test examples",
    "response": "define undefine ls show test",
    "plugin": "ls why restart dev block unblock purge new check test docs types schema",
    "config": "check show schema",
    "bus": "status",
    "log": "audit show",
}
ALONE = "lock components call publish subscribe ping tap top web metrics reload doctor explain version"


def walk(command: click.Command, path: str) -> Iterator[tuple[str, click.Command]]:
    yield path, command
    if isinstance(command, click.Group):
        context = click.Context(command, info_name=path)
        for name in command.list_commands(context):
            found = command.get_command(context, name)
            assert found is not None, f"{path} {name} is listed and not there"
            yield from walk(found, f"{path} {name}")


TREE = dict(walk(root, "covey"))
LEAVES = {path: found for path, found in TREE.items() if not isinstance(found, click.Group)}


def test_every_verb_that_is_promised_exists() -> None:
    promised = {f"covey {noun} {verb}" for noun, verbs in NAMED.items() for verb in verbs.split()}
    promised |= {f"covey {verb}" for verb in ALONE.split()}
    assert promised == set(LEAVES)


@pytest.mark.parametrize("path", sorted(TREE))
def test_help_teaches(path: str) -> None:
    found = TREE[path]
    context = click.Context(found, info_name=path)
    text = found.get_help(context)
    assert found.help, f"{path} has no help"
    assert len(found.help.split()) > 4, f"the help of {path} says nothing"
    if path in LEAVES:
        examples = getattr(found, "examples", [])
        assert examples, f"{path} has no example"
        for example in examples:
            assert " ".join(path.split()[1:]) in example
            assert example in text


def is_command(line: str) -> bool:
    """Say whether a command line, perhaps only its beginning, names a command and options that there are."""
    words = line.split()
    path = next(path for end in (4, 3, 2, 1) if (path := " ".join(words[:end])) in TREE)
    parameters = TREE[path].params
    options = {option for each in parameters for option in (*each.opts, *each.secondary_opts)}
    rest = words[len(path.split()) :]
    if path == "covey lock":  # The options after the lock's name and the program are the program's.
        rest = rest[:2]
    unknown = {word for word in rest if re.match(r"--?[a-z]", word)} - options
    return not unknown and not (rest and isinstance(TREE[path], click.Group))


def test_pages_name_commands_that_exist() -> None:
    """Those in sentences and tables: what stands in blocks is run."""
    pages = [ROOT / "README.md", *(ROOT / "docs").glob("*.md")]
    said = [(page.name, line) for page in pages for line in re.findall(r"`(covey [a-z][^`]*)`", page.read_text())]
    assert len(said) > 100
    assert not [each for each in said if not is_command(each[1])]


@pytest.mark.parametrize("path", sorted(LEAVES))
def test_every_verb_takes_the_common_options(path: str) -> None:
    names = {option for parameter in LEAVES[path].params for option in parameter.opts}
    assert {"-o", "--state", "--timeout", "--cluster"} <= names
