"""Every example in a `--help` is accepted by the real parser. `tests/cluster/test_help_examples.py` runs them."""

import re
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path

import click
import pytest
from covey.cli.root import Root, root
from covey.controllers.kit.temporary_install import install_for_test
from support.command_tree import LEAVES, TREE, parse, walk
from support.manual import ROOT


def examples_of(command: click.Command) -> list[str]:
    """Return the declared examples, and the command lines that stand alone in the help text."""
    paragraphs = re.findall(r"\x08\n(.*?)(?:\n\n|\Z)", command.help or "", re.DOTALL)
    in_text = [line.strip() for text in paragraphs for line in text.splitlines() if line.split()[:1] == ["covey"]]
    return [*getattr(command, "examples", ()), *in_text]


@pytest.mark.slow
def test_every_example_parses(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys) -> None:
    monkeypatch.chdir(tmp_path)
    (tmp_path / "covey-gpu").mkdir()
    (tmp_path / "dev.yaml").touch()
    (tmp_path / "n1.yaml").touch()
    problems = []
    for path, command in TREE.items():
        for example in examples_of(command):
            try:
                invoked = [context.command_path for context in parse(example)]
            except click.UsageError as error:
                problems.append(f"{example}: {error.format_message()}")
                continue
            if path in LEAVES and path not in invoked and example.startswith("covey"):
                problems.append(f"{example}: it does not run `{path}`")
    assert not problems
    assert examples_of(root)
    assert not capsys.readouterr().err, "an example causes a warning"


def test_every_command_that_a_help_text_quotes_exists_with_those_options() -> None:
    """A quoted command may leave out its arguments, or have placeholders for them."""
    texts = [text for command in TREE.values() for text in _help_texts(command)]
    quoted = {" ".join(line.split()) for text in texts for line in re.findall(r"`(covey [a-z][^`]*)`", text)}
    assert len(quoted) > 50
    for line in quoted - TREE.keys():
        with suppress(click.BadParameter, click.BadOptionUsage, click.exceptions.Exit):  # `--help` raises Exit.
            parse(line)


def _help_texts(command: click.Command) -> Iterator[str]:
    yield command.help or ""
    yield from (parameter.help or "" for parameter in command.params if isinstance(parameter, click.Option))


def test_the_examples_of_a_command_from_a_plugin_parse(request: pytest.FixtureRequest) -> None:
    request.addfinalizer(install_for_test(ROOT / "examples" / "component-tally"))
    top = Root("covey", params=root.params)  # `root` remembers the plugins that it found first.
    tally = top.get_command(click.Context(top), "tally")
    assert tally is not None
    examples = [example for _, command in walk(tally, "covey tally") for example in examples_of(command)]
    assert {context.command_path for example in examples for context in parse(example, top)} == {"covey tally"}


@pytest.mark.parametrize(
    "line",
    [
        "covey node",
        "covey node list",
        "covey node ls --wide",
        "covey lease grant 30",
        "covey registry put /app/a > file",
        "covey tap read",
        "covey cluster dump | covey cluster apply",
        "cd somewhere && covey --state n1 nodes",
    ],
)
def test_a_wrong_example_is_noticed(line: str) -> None:
    with pytest.raises(click.UsageError):
        parse(line)
