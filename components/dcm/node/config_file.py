"""Loads and compares the node's YAML file, validating it against the installed plugins."""

import hashlib
import logging
import os
import re
from collections.abc import Collection, Iterator, Mapping
from contextlib import suppress
from pathlib import Path
from typing import Any

from covey.bus.messages import Role
from covey.bus.transport.keys import key_file_problem
from covey.components.dcm.identity.sources import installed_sources
from covey.components.dcm.plugins.status import COMPONENTS, CONTROLLERS
from covey.config.cluster import ClusterSection
from covey.config.fields.field_types import resolve_path
from covey.config.fields.quantities import AS_WRITTEN
from covey.config.loading.findings import Finding, render_findings
from covey.config.local_users import uids_of
from covey.config.log import LogSection
from covey.config.node import AnyOptions, ComponentSettings, ControllerSettings, Roles, check_node, load_node
from covey.controllers.runtime.options import check_referenced_files, known_options
from covey.errors import InvalidFile, PluginError
from covey.plugins.discovery import CORE
from covey.plugins.manager import PluginManager

from .cluster_controllers import cached_controllers, list_shipped_plugins, own_entries

log = logging.getLogger(__name__)

_PLUGIN_OPTION = re.compile(r"(components|controllers)\..+\.options\.")

_NAMES_DATA_FILES = re.compile(
    r"controllers\.(ocf\.options\.agents\."
    r"|exec\.options\.classes\.\w+\.exec\.(discover|get|define|set|undefine|actions\.\w+)$)"
)
"""Options whose files are not compared in a reload: each run rereads them, and many hold changing data."""


def validation_inputs(plugins: PluginManager, sources: Collection[str] | None = None) -> dict[str, Any]:
    """Return the host-specific validation inputs: installed plugins, the key file check and option models.

    `sources` names the identity sources, if they are already known.
    """
    return {
        "controllers": sorted({plugin.name for plugin in plugins.candidates(CONTROLLERS)}),
        "components": {plugin.name: AnyOptions for plugin in plugins.candidates(COMPONENTS) if plugin.name not in CORE},
        "identity_sources": sorted(installed_sources(plugins) if sources is None else sources),
        "check_key": key_file_problem,
        "options_of": known_options(plugins),
        "cluster_controllers": cached_controllers,
        "shipped_plugins": list_shipped_plugins,
    }


def load_node_file(
    file: str | os.PathLike[str], plugins: PluginManager, sources: Collection[str] | None = None
) -> tuple[Any, list[str]]:
    """Return a node file's settings and warnings. Raises InvalidFile, covering referenced files too. Blocks."""
    inputs = validation_inputs(plugins, sources)
    inputs["allows_missing_plugins"] = True
    config = load_node(file, **inputs)
    findings = check_option_files(config, inputs["options_of"])
    if any(finding.severity == "error" for finding in findings):
        raise InvalidFile(render_findings(findings), findings=[finding.as_dict() for finding in findings])
    warnings = [*check_node(file, **inputs), *findings]
    return config, [f"{finding.file}:{finding.line}: {finding.message}" for finding in warnings]


def check_option_files(config: Any, options_of: Any) -> list[Finding]:
    """Return the findings in files that controller options refer to."""
    findings = []
    for name, settings in config.controllers.items():
        model = options_of(name) if settings.options else None
        with suppress(PluginError):  # Options that only override those of the cluster may be incomplete.
            findings += check_referenced_files(model, settings.options, config.directory) if model is not None else []
    return findings


def flatten_settings(config: Any, section: str = "") -> dict[str, Any]:
    """Flatten the settings by dotted name, adding a digest of each file that plugin options refer to.

    Controller defaults are omitted. Values may be secrets: use them only for comparison. `section` limits
    the result to one section.
    """
    defaults = ControllerSettings().model_dump(mode="json")
    flat: dict[str, Any] = {}

    def walk(path: str, value: Any) -> None:
        if isinstance(value, dict):
            for name, inner in value.items():
                walk(f"{path}.{name}" if path else str(name), inner)
        elif not _is_controller_default(path, value, defaults):
            flat[path] = value
            may_name_files = _PLUGIN_OPTION.match(path) and not _NAMES_DATA_FILES.match(path)
            for text in _strings_in(value) if may_name_files else ():
                if digest := _file_digest(text, config.directory):
                    flat[f"{path} ({text})"] = digest

    walk("", config.model_dump(mode="json", include={section} if section else None))
    return flat


def reloadable_settings(config: Any) -> dict[str, Any]:
    """Return the reloadable settings as plain data."""
    data = config.model_dump(mode="json", context=AS_WRITTEN)
    return {name: data[name] for name in ("cluster", "components", "log", "middleware")} | {
        "controllers": own_entries(config),
        "labels": data["node"]["labels"],
        "roles": data["security"]["roles"],
    }


def with_reloaded_settings(config: Any, settings: Mapping[str, Any]) -> Any:
    """Return `config` with the result of `reloadable_settings` applied."""
    controllers = {name: ControllerSettings(**values) for name, values in settings["controllers"].items()}
    components = {name: ComponentSettings(**values) for name, values in settings["components"].items()}
    security = config.security.model_copy(update={"roles": Roles(**settings["roles"])})
    cluster = ClusterSection(**settings["cluster"]) if settings["cluster"] else None
    node = config.node.model_copy(update={"labels": settings["labels"]})
    return config.model_copy(
        update={
            "node": node,
            "cluster": cluster,
            "controllers": controllers,
            "components": components,
            "log": LogSection(**settings["log"]),
            "middleware": settings["middleware"],
            "security": security,
        }
    )


def changed_settings(old: Mapping[str, Any], new: Mapping[str, Any]) -> list[str]:
    """Return the sorted names that differ between two results of `flatten_settings`."""
    return sorted(name for name in old.keys() | new.keys() if old.get(name) != new.get(name))


def describe_emptied_drop_ins(old: Any, new: Any) -> list[str]:
    """Name each drop-in that no longer sets anything, and the settings that go with it."""
    used = {Path(file).absolute() for file in new.files_by_setting.values()}
    lost: dict[Path, list[str]] = {}
    for setting, file in old.files_by_setting.items():
        path = Path(file).absolute()
        if path not in used and setting not in new.files_by_setting:
            lost.setdefault(path, []).append(setting)
    return [
        f"{path} {'is empty' if path.exists() else 'was removed'}, so these settings go: {', '.join(settings)}"
        for path, settings in lost.items()
    ]


def _strings_in(value: Any) -> Iterator[str]:
    """Yield every string in a value, since any of them may name a file."""
    if isinstance(value, str):
        yield value
    for item in value.values() if isinstance(value, dict) else value if isinstance(value, list) else ():
        yield from _strings_in(item)


def _file_digest(written: str, directory: Path) -> str:
    """Return the digest of a file, or "" if it cannot be read."""
    try:
        path = resolve_path(written, directory)
        return hashlib.blake2b(path.read_bytes()).hexdigest() if path.is_file() else ""
    except OSError, ValueError:
        return ""


def roles_by_uid(config: Any) -> dict[int, Role]:
    """Return the operator and admin roles by uid. Unknown names are logged."""
    roles: dict[int, Role] = {}
    for role, names in ((Role.OPERATOR, config.security.roles.operator), (Role.ADMIN, config.security.roles.admin)):
        for name in names:
            uids = uids_of(name)
            if uids is None:
                log.warning("security.roles: unknown user or group '%s'", name)
            roles |= dict.fromkeys(uids or (), role)
    return roles


def _is_controller_default(name: str, value: Any, defaults: dict[str, Any]) -> bool:
    section, _, rest = name.partition(".")
    # The fallback is `...` because None is a possible value of a setting.
    return section == "controllers" and defaults.get(rest.partition(".")[2], ...) == value
