"""Loads and compares the node's YAML file, validating it against the installed plugins."""

from __future__ import annotations

import hashlib
import logging
import os
from collections.abc import Collection, Iterator, Mapping
from pathlib import Path
from typing import Any

from ....bus.messages import Role
from ....bus.transport.keys import key_file_problem
from ....config import check_node, load_node, render_findings
from ....config.cluster import ClusterSection
from ....config.fields.quantities import AS_WRITTEN
from ....config.host.local_users import uids_of
from ....config.loading.findings import Finding
from ....config.node import AnyOptions, ComponentSettings, ControllerSettings, Roles
from ....controllers.runtime.options import check_referenced_files, known_options
from ....errors import InvalidFile
from ....plugins.discovery import CORE
from ....plugins.manager import PluginManager
from ..identity.sources import installed_sources
from .plugin_status import COMPONENTS, CONTROLLERS

log = logging.getLogger(__name__)


def installed(plugins: PluginManager, sources: Collection[str] | None = None) -> dict[str, Any]:
    """Return the host-specific validation inputs: installed plugins, the key file check and option models.

    `sources` names the identity sources, if they are already known.
    """
    return {
        "controllers": sorted({one.name for one in plugins.candidates(CONTROLLERS)}),
        "components": {one.name: AnyOptions for one in plugins.candidates(COMPONENTS) if one.name not in CORE},
        "identity_sources": sorted(installed_sources(plugins) if sources is None else sources),
        "check_key": key_file_problem,
        "options_of": known_options(plugins),
    }


def load(
    file: str | os.PathLike[str], plugins: PluginManager, sources: Collection[str] | None = None
) -> tuple[Any, list[str]]:
    """Return a node file's settings and warnings. Raises InvalidFile, covering referenced files too. Blocks."""
    names = installed(plugins, sources)
    config = load_node(file, **names)
    findings = in_named_files(config, names["options_of"])
    if any(one.severity == "error" for one in findings):
        raise InvalidFile(render_findings(findings), findings=[one.as_dict() for one in findings])
    warnings = [*check_node(file, **names), *findings]
    return config, [f"{one.file}:{one.line}: {one.message}" for one in warnings]


def in_named_files(config: Any, options_of: Any) -> list[Finding]:
    """Return the findings in files that controller options refer to."""
    found = []
    for name, settings in config.controllers.items():
        model = options_of(name) if settings.options else None
        found += check_referenced_files(model, settings.options, config.directory) if model is not None else []
    return found


def written(config: Any) -> dict[str, Any]:
    """Flatten the settings by dotted name, adding a digest of each file that plugin options refer to.

    Controller defaults are omitted. Values may be secrets: use them only for comparison.
    """
    usual = ControllerSettings().model_dump(mode="json")
    found: dict[str, Any] = {}

    def walk(path: str, value: Any) -> None:
        if isinstance(value, dict):
            for name, inner in value.items():
                walk(f"{path}.{name}" if path else str(name), inner)
        elif not _is_usual(path, value, usual):
            found[path] = value
            for each in _texts(value) if ".options." in path else ():
                if digest := _digest(config.directory / each):
                    found[f"{path} ({each})"] = digest

    walk("", config.model_dump(mode="json"))
    return found


def changeable(config: Any) -> dict[str, Any]:
    """Return the reloadable settings as plain data."""
    found = config.model_dump(mode="json", context=AS_WRITTEN)
    return {name: found[name] for name in ("cluster", "controllers", "components")} | {
        "roles": found["security"]["roles"]
    }


def with_changes(config: Any, told: Mapping[str, Any]) -> Any:
    """Return `config` with the result of `changeable` applied."""
    controllers = {name: ControllerSettings(**one) for name, one in told["controllers"].items()}
    components = {name: ComponentSettings(**one) for name, one in told["components"].items()}
    security = config.security.model_copy(update={"roles": Roles(**told["roles"])})
    cluster = ClusterSection(**told["cluster"]) if told["cluster"] else None
    return config.model_copy(
        update={"cluster": cluster, "controllers": controllers, "components": components, "security": security}
    )


def changed(old: Mapping[str, Any], new: Mapping[str, Any]) -> list[str]:
    """Return the sorted names that differ between two results of `written`."""
    return sorted(name for name in old.keys() | new.keys() if old.get(name) != new.get(name))


def _texts(value: Any) -> Iterator[str]:
    """Yield all texts in a value: each may name a file."""
    if isinstance(value, str):
        yield value
    for each in value.values() if isinstance(value, dict) else value if isinstance(value, list) else ():
        yield from _texts(each)


def _digest(path: Path) -> str:
    """Return the digest of a file, empty when there is none."""
    try:
        return hashlib.blake2b(path.read_bytes()).hexdigest() if path.is_file() else ""
    except (OSError, ValueError):
        return ""


def roles(config: Any) -> dict[int, Role]:
    """Return the operator and admin roles by uid. Unknown names are logged."""
    found: dict[int, Role] = {}
    for role, names in ((Role.OPERATOR, config.security.roles.operator), (Role.ADMIN, config.security.roles.admin)):
        for name in names:
            uids = uids_of(name)
            if uids is None:
                log.warning("security.roles: unknown user or group '%s'", name)
            found |= dict.fromkeys(uids or (), role)
    return found


def _is_usual(name: str, value: Any, usual: dict[str, Any]) -> bool:
    section, _, rest = name.partition(".")
    return section == "controllers" and usual.get(rest.partition(".")[2], ...) == value
