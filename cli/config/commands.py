"""`covey config`: validate and show a node's configuration, using the same loader as `covey node start`.

Controller names come from entry points. Plugins in the `covey` group are loaded to discover identity sources.
"""

from logging import WARNING
from typing import TYPE_CHECKING, Any

import click
from covey.cli.core.command_types import CommandGroup
from covey.cli.core.file_arguments import input_name
from covey.cli.core.output import Block, Fields, Table, print_note, print_warning
from covey.cli.core.session import print_local_result

if TYPE_CHECKING:
    from covey.config.loading.findings import Finding
    from covey.config.node import NodeConfig

command = CommandGroup(
    "config",
    help="Validate and inspect a node's YAML configuration file.\n\nThese commands do not need a running node.",
)

_file_argument = click.argument("file", type=click.Path(dir_okay=False, allow_dash=True))


def installed_plugins() -> dict[str, Any]:
    """Return the installed plugins' inputs to configuration validation, and warn about broken packages and plugins."""
    from covey.components.dcm.node import config_file
    from covey.config.hints.broken_packages import find_broken_packages
    from covey.plugins.manager import PluginManager
    from covey.plugins.middleware import InstalledMiddleware

    for package in find_broken_packages():
        print_warning(f"skipping the package {package.name}: {package.problem}")
    plugins = PluginManager()
    installed = config_file.validation_inputs(plugins)
    installed["check_middleware"] = InstalledMiddleware(plugins).problem_with
    for plugin in plugins.status("covey"):
        if plugin.state == "failed":
            print_note(f"skipping plugin {plugin.name} from {plugin.package}: {plugin.reason}")
    return installed


def load_or_fail(file: str) -> Any:
    """Load a node configuration and print its warnings; raises InvalidFile with all findings."""
    from covey.config.loading.findings import render_findings

    config, warnings = load_with_warnings(file)
    if warnings:
        print_note(render_findings(warnings), WARNING)
    return config


def load_with_warnings(file: str) -> tuple[NodeConfig, list[Finding]]:
    """Return a node configuration as a node loads it, and its warnings; raises InvalidFile with all findings."""
    from covey.config.node import check_node, load_node

    installed = installed_plugins()
    installed["allows_missing_plugins"] = True
    return load_node(file, **installed), check_node(file, **installed)


@command.subcommand("check", examples=["covey config check n1.yaml", "covey config check n1.yaml --fix"])
@_file_argument
@click.option("--deep", is_flag=True, help="Also check this host's addresses, ports, directories and OCF agents.")
@click.option("--fix", is_flag=True, help="Apply unambiguous fixes to the file.")
def check(file: str, deep: bool, fix: bool) -> int:
    """Validate a node's configuration file without starting the node.

    Runs the same validation as `covey node start`, including `conf.d/*.yaml` next to FILE and the key file (present,
    intact and private). Files used by the `exec` controller and the options of components are also checked; at run
    time, an error in them fails only that plugin. So do settings for a plugin that is not installed.

    Each finding has a position, a code (see `covey explain CODE`) and a suggestion. Exits with code 10 on errors, and 0
    if there are only warnings.

    --deep checks that this host has an id and the addresses, the ports are free and the state directory is writable,
    and compares OCF resources with the metadata of their agents. It is safe to use while the node is running.

    With -o json, findings include a `fix` where one is known. --fix applies and reports those marked `sure`, such as a
    misspelled key. Use - as FILE to read standard input.

    If a systemd unit starts FILE, its variables and credentials are used, and root checks the files for its user.
    """
    from .daemon_view import as_daemon

    with as_daemon(file):
        return _check(file, deep, fix)


def _check(file: str, deep: bool, fix: bool) -> int:
    from covey.config.loading.drop_ins import list_drop_ins
    from covey.config.loading.findings import render_findings
    from covey.config.loading.loader import apply_safe_fixes
    from covey.config.node import check_node

    from .host_checks import check_host, check_node_name

    if fix and file == "-":
        raise click.UsageError("--fix needs a file, not standard input")
    installed = installed_plugins()
    if fix:
        for path, applied in apply_safe_fixes(lambda: check_node(file, **installed)):
            print_note(f"{path}:{applied.line}:{applied.column}: {applied}")
    findings = check_node(file, **installed, host_check=check_host if deep else check_node_name)
    if not any(finding.severity == "error" for finding in findings):
        from covey.components.dcm.node.config_file import check_option_files
        from covey.config.node import load_node

        config = load_node(file, **installed)
        findings += check_option_files(config, installed["options_of"])
        if config.components:
            from .component_options import findings_in_components

            findings += [
                finding for finding in findings_in_components(file, config, installed) if finding not in findings
            ]
    failed = any(finding.severity == "error" for finding in findings)

    def render(_: Any) -> list[Block]:
        drop_ins = len(list_drop_ins(file))
        return (
            [render_findings(findings)]
            if findings
            else [f"{input_name(file)}: ok" + (f", with {drop_ins} in conf.d" if drop_ins else "")]
        )

    return print_local_result([finding.as_dict() for finding in findings], render, code=10 if failed else 0)


@command.subcommand("show", examples=["covey config show n1.yaml -o yaml", "covey config show n1.yaml --origin"])
@_file_argument
@click.option("--origin", is_flag=True, help="Show where each value is set.")
def show(file: str, origin: bool) -> int:
    """Print the effective configuration, with variables expanded, defaults applied and absolute paths.

    It includes the `controllers` section of the cluster file, as the node last received it, if the state directory is
    readable.

    --origin adds each setting's file position and the variables it uses, or `cluster` or `default`, and marks the
    settings that override the cluster. Exits with code 10 if the file is invalid. Use - to read standard input.
    """
    from .daemon_view import as_daemon

    with as_daemon(file):
        return _show(file, origin)


def _show(file: str, origin: bool) -> int:
    from covey.components.dcm.node import cluster_controllers
    from covey.config.fields.quantities import AS_WRITTEN
    from covey.config.overrides import leaf_settings

    config = load_or_fail(file)
    shared = cluster_controllers.cached_controllers(config.node.state_dir)
    data = cluster_controllers.with_cluster_controllers(config, shared).model_dump(mode="json", context=AS_WRITTEN)
    if not origin:
        return print_local_result(
            data, lambda values: [Fields([(".".join(keys), value) for keys, value in leaf_settings(values)])]
        )
    from covey.config.loading.origins import origin_of, origins

    from_cluster = [keys for keys, _ in leaf_settings(shared, ("controllers",)) if len(keys) > 2]
    origins_by_keys = dict.fromkeys(from_cluster, "cluster") | origins(file)
    overriding = cluster_controllers.overrides(config, shared)
    settings = []
    for keys, value in leaf_settings(data):
        suffix = ", overrides the cluster" if any(keys[: len(path)] == path for path in overriding) else ""
        settings.append(
            {"setting": ".".join(keys), "value": value, "origin": origin_of(keys, origins_by_keys) + suffix}
        )
    return print_local_result(
        settings, lambda rows: [Table(("setting", "value", "origin"), [tuple(row.values()) for row in rows])]
    )


@command.subcommand("schema", examples=["covey config schema > covey-node.schema.json"])
def schema() -> int:
    """Print the JSON Schema of the node configuration file, including installed controllers.

    For completion and validation in an editor, save the schema and start the YAML file with:

    \b
    # yaml-language-server: $schema=covey-node.schema.json

    With -o json, the schema is wrapped in the standard output envelope.
    """
    from covey.cli.core.output import to_json
    from covey.config.json_schema import node_schema

    host_checks = ("check_key", "check_middleware", "cluster_controllers", "shipped_plugins")
    installed = {name: value for name, value in installed_plugins().items() if name not in host_checks}
    return print_local_result(node_schema(**installed), lambda data: [to_json(data, indent=2)])
