"""The cluster's `controllers` section on one node: its local copy, and its combination with the node file.

The registry holds each controller's settings as they were written. Every join reads them again, so a copy that is
missing or corrupt is ignored. Commands that run without the daemon depend on it.
"""

import logging
from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path
from typing import Any

from covey.components.dcm.storage.layout import Layout
from covey.components.dcm.storage.store import Store, read_document, write_document
from covey.config.fields.quantities import AS_WRITTEN
from covey.config.node import ControllerSettings
from covey.config.overrides import Keys, leaf_settings, merge_settings, overridden_settings
from covey.controllers.packages.manifest import PLUGIN_CLASS
from covey.controllers.packages.usage import read_marks
from covey.errors import CoveyError
from pydantic import ValidationError

log = logging.getLogger(__name__)

CONTROLLERS_PREFIX = "/cluster/controllers/"
"""Part of the global configuration, so that each node reads it at its join and watches it."""

DOCUMENT_KIND = "controller settings"

ControllerEntries = dict[str, dict[str, Any]]
"""A `controllers` section as plain data, without defaults."""


def read_copy(layout: Layout, cluster_id: str) -> ControllerEntries:
    """Return the local copy of a cluster's section. Blocks."""
    try:
        return read_document(layout.cluster(cluster_id).controllers_file, DOCUMENT_KIND, ControllerEntries) or {}
    except CoveyError as error:
        log.warning("ignoring the copy of the cluster's controller settings until the next join: %s", error.message)
        return {}


def write_copy(layout: Layout, cluster_id: str, entries: ControllerEntries) -> None:
    """Replace the local copy. A failure is only logged, since the node runs on what it has in memory. Blocks."""
    try:
        write_document(layout.cluster(cluster_id).controllers_file, DOCUMENT_KIND, entries)
    except OSError as error:
        log.error("cannot write the copy of the cluster's controller settings: %s", error)


def cached_controllers(state_dir: Path) -> ControllerEntries:
    """Return the section of the cluster that the node in a state directory joins, as far as it can be read. Blocks."""
    layout = Layout(state_dir)
    with suppress(CoveyError, OSError):
        if cluster_id := Store(layout).clusters().target:
            return read_copy(layout, cluster_id)
    return {}


def list_shipped_plugins(state_dir: Path) -> list[str]:
    """Return the plugins that the same cluster has shipped to that node, as far as they can be read. Blocks."""
    layout = Layout(state_dir)
    with suppress(CoveyError, OSError):
        if cluster_id := Store(layout).clusters().target:
            return list(read_marks(layout.cluster(cluster_id).directory, PLUGIN_CLASS))
    return []


def as_entry(settings: ControllerSettings) -> dict[str, Any]:
    """Return the values that a file sets for a controller."""
    return settings.model_dump(mode="json", exclude_unset=True, context=AS_WRITTEN)


def own_entries(config: Any) -> ControllerEntries:
    """Return the section of a node file."""
    return {name: as_entry(settings) for name, settings in config.controllers.items()}


def with_cluster_controllers(config: Any, entries: ControllerEntries) -> Any:
    """Return the settings of a node file, with the cluster's section wherever the file does not override it."""
    if not entries:
        return config
    controllers, own = dict(config.controllers), own_entries(config)
    for name, entry in entries.items():
        try:
            controllers[name] = ControllerSettings(**merge_settings(entry, own.get(name, {})))
        except ValidationError:
            log.error("ignoring the cluster's settings of the controller %s, which this version cannot read", name)
    return config.model_copy(update={"controllers": controllers})


def opts_out(own_entry: Mapping[str, Any], cluster_entry: Mapping[str, Any]) -> bool:
    """Return whether a node file disables a controller that the cluster configures without setting `enabled`."""
    return own_entry.get("enabled") is False and "enabled" not in cluster_entry


def overrides(config: Any, entries: Mapping[str, Any]) -> list[Keys]:
    """Return the paths of the settings in which a node file departs from the cluster's section.

    A value that the cluster leaves out counts if it belongs to the controller itself, such as `poll`, or to a
    group of options that the cluster sets, such as one OCF resource. Nothing counts if the node `opts_out`.
    """
    if not entries:
        return []
    own = {name: entry for name, entry in own_entries(config).items() if name in entries}
    own = {name: entry for name, entry in own.items() if not opts_out(entry, entries[name])}
    defaults = ControllerSettings().model_dump(mode="json")
    base = {name: defaults | entry for name, entry in entries.items()}
    # A path longer than (controller, "options", name) lies inside a group of options.
    groups = {keys[:-1] for keys, _ in leaf_settings(entries) if len(keys) > 3}
    known = {keys[:length] for keys, _ in leaf_settings(base) for length in range(1, len(keys) + 1)}
    added = (
        keys
        for keys, _ in leaf_settings(own)
        if keys not in known and any(keys[:length] in groups for length in range(len(keys)))
    )
    return sorted(("controllers", *keys) for keys in {*overridden_settings(base, own), *added})
