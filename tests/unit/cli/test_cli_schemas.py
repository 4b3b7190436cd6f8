"""Every command has a schema in `cli/core/schemas.yaml`, which `covey explain covey/NAME/1` prints."""

import json
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import click
import pytest
from covey.cli.core.schemas import schema_of, schemas
from covey.cli.root import root
from jsonschema import Draft202012Validator
from support.nodes.output_schema import check

COMMANDS_WITHOUT_RESULT = {"lock", "node.start", "plugin.dev", "run"}
"""Commands that print the output of a daemon or of another command instead of a result."""


def command_names(command: click.Command, path: str = "") -> Iterator[str]:
    """Yield the dotted name of every command that is not a group."""
    context = click.Context(command, info_name=path)
    is_group = isinstance(command, click.Group)
    if path and not is_group:
        yield path
    subcommands = (
        {name: command.get_command(context, name) for name in command.list_commands(context)} if is_group else {}
    )
    for name, subcommand in (subcommands or getattr(command, "verbs", {})).items():
        yield from command_names(subcommand, f"{path}.{name}".lstrip("."))


def test_every_command_has_a_schema_and_every_schema_a_command() -> None:
    schema_names = {name.split("/")[1] for name in schemas()} - {"error"}
    assert schema_names == set(command_names(root)) - COMMANDS_WITHOUT_RESULT, (
        "every command needs an entry in cli/core/schemas.yaml"
    )


@pytest.mark.slow
@pytest.mark.parametrize("name", sorted(schemas()))
def test_each_schema_is_valid_json_schema(name: str) -> None:
    Draft202012Validator.check_schema(schemas()[name])


@pytest.mark.parametrize(
    ("form", "valid", "invalid"),
    [
        ("int", [1], [1.5, "1", True, None]),
        ("red|dark green", ["red", "dark green"], ["green", None]),
        (["text"], [[], ["a", "b"]], [[1], None, "a"]),
        ({"a": "text", "b~": "int"}, [{"a": "", "b": 1}, {"a": "", "b": None}], [{"a": ""}, {"a": None, "b": 1}, []]),
        ({"(a)": "text"}, [{}, {"a": ""}], [{"a": None}, {"b": 1}]),
        ({"(a)~": {"b": "int"}}, [{}, {"a": None}, {"a": {"b": 1}}], [{"a": {}}]),
        ({"a~": "x|y"}, [{"a": None}, {"a": "x"}], [{"a": "z"}]),
        ({"<name>": "int"}, [{}, {"a": 1, "b": 2}], [{"a": "1"}]),
    ],
)
def test_notation_accepts_and_rejects_values(form: Any, valid: list[Any], invalid: list[Any]) -> None:
    validator = Draft202012Validator(schema_of(form))
    assert [value for value in valid if not validator.is_valid(value)] == []
    assert [value for value in invalid if validator.is_valid(value)] == []


def test_plugin_new_output_matches_its_schema(covey: Any, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)  # The package is created in the working directory.
    words = ["plugin", "new", "controller", "gpu", "-o", "json"]
    check(words, covey(*words).stdout)
    assert (tmp_path / "covey-gpu").is_dir()


def test_explain_prints_a_schema_and_suggests_for_typos(covey: Any) -> None:
    printed = json.loads(covey("explain", "covey/node.ls/1").stdout)
    assert printed == schemas()["covey/node.ls/1"]
    assert printed["properties"]["schema"] == {"const": "covey/node.ls/1"}
    envelope = json.loads(covey("explain", "covey/error/1", "-o", "json").stdout)
    assert envelope["data"] == schemas()["covey/error/1"]
    mistyped = covey("explain", "covey/node.sl/1")
    assert (mistyped.exit_code, "covey/node.ls/1" in mistyped.stderr) == (4, True)
    assert "covey explain covey/node.ls/1" in covey("explain").stdout
