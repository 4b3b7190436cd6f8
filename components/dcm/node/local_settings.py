"""This node's settings: its node file, the cluster's `controllers` section, and operators' changes."""

from collections.abc import Callable
from typing import Any

import msgspec
from covey.components.dcm.definitions import (
    BlockRecord,
)

from .cluster_controllers import ControllerEntries, with_cluster_controllers
from .config_file import flatten_settings


class LocalSettings:
    """`config` is the node file, and `sections` has the parts that components read, merged with the cluster's."""

    def __init__(self, config: Any) -> None:
        self.cluster_controllers: ControllerEntries = {}
        """The cluster's `controllers` section, as this node runs it."""
        self.newest_controllers: ControllerEntries = {}
        """That section as the registry last reported it."""
        self.labels: dict[str, str] = config.node.labels
        """The labels that the node's definition should have. A reload sets them once it can no longer roll back."""
        self.blocked: dict[str, BlockRecord] = {}
        self.log_levels: dict[str, str] = {}
        """The levels that an operator has set since the DCM started, by controller."""
        self.on_configured: Callable[[], None] = lambda: None
        self.configure(config)

    def configure(self, config: Any) -> None:
        """Apply the settings of the node file."""
        self.config = config
        effective, is_model = with_cluster_controllers(config, self.cluster_controllers), hasattr(config, "model_dump")
        self.flat = flatten_settings(config) if is_model else {}
        self.flat_controllers = flatten_settings(effective, "controllers") if is_model else {}
        self.sections = _component_settings(effective)
        self.on_configured()

    def list_own_plugins(self) -> list[tuple[str, str]]:
        """Return the entry-point group and the name of each plugin that the node file itself sets up."""
        return [
            (f"covey.{section}", name)
            for section in ("controllers", "components")
            for name, settings in getattr(self.config, section, {}).items()
            if settings.enabled
        ]

    def for_components(self) -> dict[str, Any]:
        """Return the `sections` with blocked controllers disabled, and the controllers' log levels."""
        controllers = self.sections["controllers"]
        disabled = {name: {**(controllers.get(name) or {}), "enabled": False} for name in self.blocked}
        return {**self.sections, "controllers": {**controllers, **disabled}, "log_levels": self.log_levels}


def _component_settings(config: Any) -> dict[str, Any]:
    """Return the sections of the YAML that components read, as plain data; durations are seconds."""
    sections = {}
    for name in ("liveness", "controllers", "components"):
        section = getattr(config, name, None)
        if isinstance(section, dict):
            section = {key: _dump(value) for key, value in section.items()}
        sections[name] = _dump(section) if section is not None else {}
    if (registry := getattr(config, "registry", None)) is not None and registry.engine != "embedded":
        sections["registry"] = _dump(registry)
    sections["folder"] = str(getattr(config, "directory", ""))  # relative paths in options start here
    key = getattr(config.security, "key", None)
    sections["middleware"] = list(getattr(config, "middleware", ()))
    sections["isolation"] = str(getattr(config, "isolation", ""))
    sections["lab"] = bool(getattr(config, "lab", False))
    sections["security"] = {"mode": str(config.security.mode), "key": str(key.file) if key else ""}
    return sections


def _dump(value: Any) -> Any:
    return value.model_dump(mode="json") if hasattr(value, "model_dump") else msgspec.to_builtins(value)
