"""Generate the reference for commands, errors, file formats, resource classes, conditions and metrics from the code."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from pathlib import Path
from typing import Any

import click
import covey
import yaml
from code_reference import classes_in, installed_components, packages_of
from covey.cli.core.command_types import Command, CommandGroup
from covey.cli.core.options import GlobalOption
from covey.cli.diagnostics import explain
from covey.cli.lab.scenario import Scenario
from covey.cli.metrics.naming import derive_metrics
from covey.cli.metrics.series import CLUSTER_METRICS, NODE_METRICS, Metric
from covey.cli.registry.file_formats import Transaction
from covey.cli.root import COMMANDS, root
from covey.components.dcm.move.balance_file import BalanceFile
from covey.config.conditions import ConditionsFile
from covey.config.json_schema import node_schema
from covey.controllers.builtin.exec.description import ExecFile
from covey.controllers.kit.reference import render_reference
from covey.controllers.runtime.options import known_options
from covey.controllers.schema.description import json_schema, load_description, read_description
from covey.errors import EXIT_CODES
from covey.plugins.manager import PluginManager
from markup import code, prose, table

PACKAGE = Path(covey.__file__).parent
Schema = dict[str, Any]

_SYNTAX = """\
All files are YAML 1.2, in UTF-8 or in UTF-16 with a byte order mark. Errors are reported with their line and column.
Anchors and merge keys (`<<: *name`) work, and empty documents such as a trailing `---` are ignored.

| Expected | Accepted |
|---|---|
| Boolean | `true`, `false`, `yes`, `no`, `on`, `off`, in any case. Where a string is valid, `no` is a string |
| Number | `7400`, `"7400"` |
| Duration | `500ms`, `30 s`, `5min`, `1h30m`, `2 days`, `1w`. Not `5M`, which could mean months |
| Size | `64KiB`, `512Mi`, `1.5 GB`. `kB`, `MB`, `GB` and `TB` are powers of 1000. Not `512M`, which could be either |
| Path | Absolute, relative to the file, or starting with `~/` |
| Mapping or list | Also no value, as when every entry is commented out |

The command line takes the same durations and sizes. In the node file, `${env:NAME}` and `${env:NAME:-default}` insert
environment variables; `${NAME}` is not expanded, and is reported."""


def pages() -> Iterator[tuple[str, str]]:
    """Yield the name of each page and its text."""
    for generate in (commands, codes, files, classes, conditions, metrics):
        yield generate.__name__, "\n".join(generate())


# --- commands ------------------------------------------------------------------------------------------------


def commands() -> Iterator[str]:
    """Yield the help of every command."""
    yield from ("# Commands", "", prose(root.help or ""), "")
    common = [parameter for parameter in root.params if isinstance(parameter, GlobalOption)]
    yield from _options(root, common)
    rows = ((f"[covey {name}](#covey-{name})", summary) for name, (_, summary) in COMMANDS.items())
    yield from table(("Command", "Purpose"), rows)
    for name in COMMANDS:
        command = root.get_command(click.Context(root), name)
        assert command is not None
        yield from _command(command, f"covey {name}", "##")


def _command(command: click.Command, path: str, level: str) -> Iterator[str]:
    yield from (f"{level} {path}", "")
    if isinstance(command, Command):
        context = click.Context(command, info_name=path)
        yield from code(" ".join([path, *command.collect_usage_pieces(context)]))
    yield from (prose(command.help or ""), "")
    if isinstance(command, Command):
        yield from _options(command, [option for option in command.params if not isinstance(option, GlobalOption)])
        yield from code("\n".join(command.examples))
    subcommands = (
        command.all_commands() if isinstance(command, CommandGroup) else getattr(command, "verbs", {})
    )  # `tap` is a command with subcommands.
    for name in sorted(subcommands):
        yield from _command(subcommands[name], f"{path} {name}", "###")


def _options(command: click.Command, parameters: Sequence[click.Parameter]) -> Iterator[str]:
    context = click.Context(command)
    options = [parameter for parameter in parameters if isinstance(parameter, click.Option)]
    rows = [record for parameter in options if (record := parameter.get_help_record(context))]
    if rows:
        yield from table(("Option", "Description"), ((f"`{option}`", prose(text)) for option, text in rows))


# --- codes ---------------------------------------------------------------------------------------------------


def codes() -> Iterator[str]:
    """Yield the exit codes and error codes."""
    yield from ("# Errors and exit codes", "", "`covey explain CODE` prints these descriptions offline.", "")
    yield from table(("Exit code", "Meaning"), ((f"`{number}`", text) for number, text in EXIT_CODES.items()))
    entries = [entry for code, entry in explain.entries(explain.installed_findings()).items() if "." in code]
    for namespace in dict.fromkeys(entry["code"].partition(".")[0] for entry in entries):
        yield from (f"## {namespace}", "")
        rows = (entry for entry in entries if entry["code"].startswith(f"{namespace}."))
        yield from table(
            ("Code", "Exit code", "Meaning"),
            ((f"`{entry['code']}`", str(entry["exit_code"]), prose(entry["meaning"])) for entry in rows),
        )


# --- files ---------------------------------------------------------------------------------------------------


def files() -> Iterator[str]:
    """Yield the keys of every YAML format."""
    yield from ("# File formats", "", _SYNTAX, "")
    yield from ("In the keys below, `NAME` is a name that you choose and `[]` is a list item.", "")
    commands = (row for row in _fields(ExecFile.model_json_schema()) if ".exec" in row[0])
    for title, introduction, keys in (
        (
            "Node file",
            "Read by `covey node start FILE`; `covey config schema` prints its JSON Schema.",
            [*_fields(node_schema()), *_controller_options()],
        ),
        (
            "Description file",
            "Stored next to a controller's module. See [Description files](../descriptions.md).",
            _fields(json_schema()),
        ),
        (
            "Description file for exec",
            "A description file with these additional keys. See [Built-in controllers](../controllers.md).",
            commands,
        ),
        (
            "Conditions and responses",
            "Read by `covey condition define FILE`. See [Conditions and responses](../conditions.md).",
            _fields(ConditionsFile.model_json_schema()),
        ),
        *_component_sections(),
        (
            "Node pools",
            "Read by `covey cluster balance FILE`. See [Clusters](../clusters.md).",
            _fields(BalanceFile.model_json_schema()),
        ),
        (
            "Transaction",
            "Read by `covey registry txn FILE`. See [Registry](../registry.md).",
            _fields(Transaction.model_json_schema()),
        ),
        ("Lab scenario", "Read by `covey lab run FILE`.", _fields(Scenario.model_json_schema())),
    ):
        yield from (f"## {title}", "", introduction, "")
        yield from table(("Key", "Description"), ((f"`{path}`", text) for path, text in keys))


def _component_sections() -> Iterator[tuple[str, str, Iterator[tuple[str, str]]]]:
    """Yield the title, introduction and keys of each section that a component adds to the cluster file."""
    for component in installed_components():
        link = f" See [{component.name}]({component.manual})." if component.manual else ""
        for cls in classes_in(packages_of(component)):
            if issubclass(cls, covey.Section) and hasattr(cls, "entry"):
                introduction = f"An entry of `{cls.name}` in the cluster file.{link}"
                yield f"Section `{cls.name}`", introduction, _fields(cls.entry.model_json_schema())


def _controller_options() -> Iterator[tuple[str, str]]:
    plugins = PluginManager()
    options_of = known_options(plugins)
    for candidate in plugins.candidates("covey.controllers"):
        model = options_of(candidate.name) if candidate.shipped else None
        if model is not None:
            yield from _fields(model.model_json_schema(), f"controllers.{candidate.name}.options.")


def _fields(schema: Schema, path: str = "") -> Iterator[tuple[str, str]]:
    """Yield the dotted path of every key that a JSON Schema allows, and its description."""
    definitions = schema.get("$defs", {})

    def keys(section: Schema, path: str) -> Iterator[tuple[str, str]]:
        for name, field in section.get("properties", {}).items():
            yield f"{path}{name}", _description(resolve_reference(field), name in section.get("required", ()))
            yield from nested_keys(field, f"{path}{name}")

    def nested_keys(field: Schema, path: str) -> Iterator[tuple[str, str]]:
        if path.endswith((".fields", ".values")) and ".NAME." in path:
            return  # Records and maps repeat the keys of the enclosing field.
        field = resolve_reference(field)
        yield from keys(field, f"{path}.")
        value_schemas = [field.get("additionalProperties"), *field.get("patternProperties", {}).values()]
        for subschema in value_schemas:
            if isinstance(subschema, dict):
                yield from nested_keys(subschema, f"{path}.NAME")
        for subschema in field.get("anyOf", []):
            yield from nested_keys(subschema, path)
        if "items" in field:
            yield from nested_keys(field["items"], f"{path}[]")

    def resolve_reference(field: Schema) -> Schema:
        return {**definitions.get(field.get("$ref", "").rpartition("/")[2], {}), **field}

    yield from keys(schema, path)


def _description(field: Schema, required: bool) -> str:
    """Return a field's description, adding its choices and default unless it mentions them."""
    text = prose(field.get("description", ""))
    choices = [value for alternative in (field, *field.get("anyOf", [])) for value in alternative.get("enum", [])]
    if not all(str(value) in text for value in choices):
        text += f" One of {', '.join(f'`{value}`' for value in choices)}."
    default = field.get("default")
    if default and "efault" not in text:
        text += f" Default `{default}`."
    return f"{text} Required." if required else text


# --- resources -----------------------------------------------------------------------------------------------


def classes() -> Iterator[str]:
    """Yield the resource classes of the built-in controllers."""
    yield from ("# Resource classes", "", "The built-in controllers provide these classes.", "")
    for path in sorted((PACKAGE / "controllers").glob("builtin/*/*.yaml")):
        description, findings = read_description(path)
        assert description is not None, findings
        yield from (render_reference(cls) for cls in description.classes)


def conditions() -> Iterator[str]:
    """Yield the example conditions."""
    text = (PACKAGE / "config" / "conditions.yaml").read_text(encoding="utf-8")
    yield from ("# Example conditions", "", "`covey condition examples` prints this file.", "")
    yield from table(
        ("Condition", "Class", "Description"),
        (
            (f"`{name}`", f"`{condition['class']}`", prose(condition["summary"]))
            for name, condition in yaml.safe_load(text)["conditions"].items()
        ),
    )
    yield from code(text, "yaml")


def metrics() -> Iterator[str]:
    """Yield the series of the exporter."""
    yield from ("# Metrics", "", "`covey metrics` exports these series. See [Monitoring](../monitoring.md).", "")
    yield from ("## Node metrics", "", "Each node reports these about itself.", "", *_metric_table(NODE_METRICS))
    text = "Every node that has a quorum reports these, so aggregate them, as in `max by (cluster, name) (...)`."
    yield from ("## Cluster metrics", "", text, "", *_metric_table(CLUSTER_METRICS))
    paths = sorted((PACKAGE / "controllers").glob("builtin/*/*.yaml"))
    derived = derive_metrics(cls for path in paths for cls in load_description(path).classes)
    yield from ("## Metrics of the built-in classes", "")
    yield from _metric_table(exported.metric for cls in derived for exported in cls.attributes if exported.metric)


def _metric_table(series: Iterable[Metric]) -> Iterator[str]:
    rows = []
    for metric in series:
        labels = ", ".join(f"`{label}`" for label in metric.labels)
        rows.append((f"`{metric.exposed_name}`", labels, prose(metric.help)))
    yield from table(("Metric", "Labels", "Meaning"), rows)
