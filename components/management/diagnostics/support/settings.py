"""The settings that a support bundle shows. Of any other, it shows only the name.

A path has one pattern per key or list index, and covers everything below it. A new setting is withheld until its
field is marked as a public `Setting`, or a plugin component lists it in its `public_settings`.
"""

from collections.abc import Iterable, Mapping, Sequence
from typing import Any

from covey.components.dcm.plugins.loading import built_in_components, public_section_paths
from covey.components.interfaces.cluster_file import Contributions
from covey.config.fields.setting_marks import public_paths
from covey.config.node import ControllerSettings, NodeConfig
from covey.config.secrets.known_secrets import REDACTED

from .redactor import Redactor

Path = tuple[str, ...]


def _paths(texts: Iterable[str]) -> tuple[Path, ...]:
    """Parse paths such as `a.*.b,c`, which stands for `a.*.b` and `a.*.c`."""
    split = (text.split(".") for text in texts)
    return tuple((*keys[:-1], last) for keys in split for last in keys[-1].split(","))


def _controller_paths() -> list[str]:
    from covey.controllers.builtin.ocf.options import OcfOptions

    return [*public_paths(ControllerSettings, "controllers.*"), *public_paths(OcfOptions, "controllers.ocf.options")]


def node_file_paths() -> tuple[Path, ...]:
    """Return the settings of the node file that are shown."""
    return _paths([*public_paths(NodeConfig, ""), *_controller_paths()])


def cluster_file_paths(components: Iterable[Contributions]) -> tuple[Path, ...]:
    """Return the settings of the cluster file that are shown. Nothing in the first four sections is secret."""
    from covey.components.management.alerts.models.conditions import ResponseSection
    from covey.components.management.cluster_file.application_section import ApplicationEntry
    from covey.components.sections.declaration_entry import DeclarationEntry

    paths = ["covey", "networks", "subnets", "conditions", *_controller_paths()]
    for section, entry in {
        "responses": ResponseSection,
        "resources": DeclarationEntry,
        "applications": ApplicationEntry,
    }.items():
        paths += public_paths(entry, f"{section}.*")
    paths += [path for component in built_in_components() for path in public_section_paths(component)]
    return _paths([*paths, *(path for each in components for path in each.public_settings)])


def redact_settings(value: Any, shown: Sequence[Path], redactor: Redactor, path: Path = ()) -> Any:
    """Return settings with a placeholder for each value that is not `shown`, and pass those values to `redactor`."""
    if value is None or isinstance(value, bool) or any(_covers(pattern, path) for pattern in shown):
        return value
    if isinstance(value, Mapping):
        return {name: redact_settings(item, shown, redactor, (*path, str(name))) for name, item in value.items()}
    if isinstance(value, list | tuple):
        return [redact_settings(item, shown, redactor, (*path, str(index))) for index, item in enumerate(value)]
    redactor.withhold(value)
    return REDACTED


def _covers(pattern: Path, path: Path) -> bool:
    return len(pattern) <= len(path) and all(wanted in ("*", key) for wanted, key in zip(pattern, path, strict=False))
