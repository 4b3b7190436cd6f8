"""Plans the shipped plugins of an apply, so that the planners of the sections know the new code.

A plugin *changes* if the apply gives it another version, other nodes or other options. Its code is run only if no
description is stored for that version with those options.
"""

import asyncio
from collections.abc import Collection, Iterator, MutableMapping
from dataclasses import dataclass, field

import msgspec
from covey.bus.messages import Role
from covey.components.client.features import require_feature
from covey.components.dcm.node.state import LocalNode
from covey.components.interfaces.resources import call_resources
from covey.components.management.cluster_file.controller_section import ControllerPlanner, PlannedEntries
from covey.components.management.cluster_file.controller_settings import digest_of
from covey.components.management.declared.apply.package_contents import missing_wheels_error
from covey.components.management.declared.store.content_store import TRANSFER_TIMEOUT_SECONDS
from covey.components.management.declared.store.descriptions import (
    DESCRIPTIONS_PREFIX,
    PluginDescription,
    read_descriptions,
)
from covey.components.resources.model.health_classes import HEALTH_CLASSES
from covey.components.sections.plan import ClusterFile, Plan, PlannedClass, PlannedPlugin
from covey.components.sections.section import locate_problems
from covey.config.capabilities import PACKAGES
from covey.config.cluster_file import read_outline
from covey.config.hints.suggestions import format_some
from covey.config.loading.findings import Problem
from covey.controllers.packages.manifest import PLUGIN_CLASS, Manifest, decode_manifest
from covey.errors import Denied, Failed, KeyNotFound, Refused

from .declared_plugins import DeclaredPlugin, DeclaredPlugins, merge_problems
from .describer import Outcome, Settings, try_plugin
from .hosts import find_obstacles, survey_hosts
from .trials import Host

REMEMBER_SECONDS = 300.0
"""How long a successful trial counts. An apply plans its file several times, and may wait for the user in between."""

RecentTrials = MutableMapping[tuple[DeclaredPlugin, str], Outcome]
"""By the plugin and the digest of its settings."""


@dataclass
class Shipment:
    """The shipped plugins `before` and `after` an apply, those that are `changing`, and their part of the `plan`."""

    plan: Plan = field(default_factory=Plan)
    before: dict[DeclaredPlugin, PluginDescription] = field(default_factory=dict)
    after: dict[DeclaredPlugin, PluginDescription] = field(default_factory=dict)
    changing: list[DeclaredPlugin] = field(default_factory=list)
    running: dict[str, str] = field(default_factory=dict)
    """The controller of each class that an online node has now."""

    @property
    def planned(self) -> list[PlannedPlugin]:
        """The plugins after the apply, as the planners of the sections get them."""
        return [
            PlannedPlugin(each.declaration, each.name, each.nodes, description.has_controller, description.classes)
            for each, description in self.after.items()
        ]


class PluginPlanner:
    """Plans the shipped plugins of one file."""

    def __init__(
        self, local_node: LocalNode, controllers: ControllerPlanner, recent: RecentTrials, file: ClusterFile
    ) -> None:
        self._local_node = local_node
        self._bus = local_node.bus
        self._controllers = controllers
        self._recent = recent
        self._file = file
        self._shipment = Shipment()
        self._problems: list[Problem] = []
        self._hosts: dict[str, Host] = {}

    async def plan(self, declared: DeclaredPlugins, sections: Collection[str]) -> Shipment:
        """Plan a file of which this node serves `sections`. Raises Denied unless the caller may change its plugins."""
        if declared.changed and self._file.role < Role.ADMIN:
            names = format_some([f"resources/{name}" for name in sorted(declared.changed)])
            message = f"planning or changing a {PLUGIN_CLASS} requires the role admin; nothing was changed"
            raise Denied(message, f"an admin must apply the changes of {names}")
        self._problems += declared.problems
        await self._require_feature([each for each in declared.after if each.declaration in declared.changed])
        entries = await self._controllers.read_entries(self._file, self._shipment.plan)
        if not self._problems:
            await self._describe_all(declared, entries)
            await self._add_classes(entries)
            await self._check_sections(sections)
        self._shipment.plan.findings += await locate_problems(self._file, merge_problems(self._problems))
        return self._shipment

    async def _require_feature(self, changed: list[DeclaredPlugin]) -> None:
        if not changed:
            return
        try:
            await require_feature(self._bus, PACKAGES, f"a {PLUGIN_CLASS}")
        except Refused as error:
            self._problems.append(changed[0].problem(error.message, error.hint))

    async def _describe_all(self, declared: DeclaredPlugins, entries: PlannedEntries) -> None:
        """Fill in the shipment's descriptions, and check the plugins that change."""
        shipment = self._shipment
        references = {each.reference for each in (*declared.before, *declared.after)}
        stored = {reference: await read_descriptions(self._bus, reference) for reference in references}
        for plugin in declared.before:
            if description := stored[plugin.reference].get(plugin.name):
                shipment.before[plugin] = description
        for plugin in declared.after:
            of_package = stored[plugin.reference]
            description = of_package.get(plugin.name)
            is_changing = plugin not in shipment.before or entries.is_changed(plugin.name)
            if is_changing and self._file.role >= Role.ADMIN:  # The section `controllers` refuses an operator's change.
                shipment.changing.append(plugin)
                settings = Settings(entries.after.get(plugin.name, {}), plugin.name in entries.listed)
                description = await self._describe(plugin, settings, description)
            if description is None:
                continue
            shipment.after[plugin] = description
            if description != of_package.get(plugin.name):
                of_package[plugin.name] = description
                shipment.plan.put[DESCRIPTIONS_PREFIX + plugin.reference] = msgspec.to_builtins(of_package)

    async def _describe(
        self, plugin: DeclaredPlugin, settings: Settings, stored: PluginDescription | None
    ) -> PluginDescription | None:
        """Check a changing plugin against its nodes, and return its description unless it is refused."""
        manifest = await self._read_manifest(plugin)
        if manifest is None or not await self._fits_nodes(plugin, manifest):
            return None
        digest = digest_of(settings.entry)
        if stored and stored.settings_digest == digest:
            return stored
        outcome = self._recent.get((plugin, digest))
        if outcome is None:
            outcome = await try_plugin(self._local_node, self._file, plugin, manifest, settings, self._hosts)
            if outcome.description:
                self._recent[plugin, digest] = outcome
                asyncio.get_running_loop().call_later(REMEMBER_SECONDS, self._recent.pop, (plugin, digest), None)
        self._problems += outcome.problems
        self._shipment.plan.findings += outcome.findings
        self._shipment.plan.warnings += outcome.warnings
        if outcome.description and not outcome.knows_classes:  # It is taken to keep those that it has.
            earlier = [each.classes for other, each in self._shipment.before.items() if other.name == plugin.name]
            return msgspec.structs.replace(outcome.description, classes=next(iter(earlier), []))
        return outcome.description

    async def _read_manifest(self, plugin: DeclaredPlugin) -> Manifest | None:
        resources = call_resources(self._bus, timeout=TRANSFER_TIMEOUT_SECONDS)
        try:
            manifest = decode_manifest(await resources.content(reference=plugin.reference))
            # A trial would report only the reference of the first chunk that it misses.
            if await resources.content_missing(references=manifest.chunks):
                raise missing_wheels_error(manifest, is_rollback=self._file.is_rollback)
        except (Failed, KeyNotFound) as error:
            self._problems.append(plugin.problem(error.message, error.hint))
            return None
        return manifest

    async def _fits_nodes(self, plugin: DeclaredPlugin, manifest: Manifest) -> bool:
        self._hosts = self._hosts or await survey_hosts(self._local_node)
        if silent := [node for node in plugin.nodes if node not in self._hosts]:
            subject = f"{manifest.name} {manifest.version}"
            self._shipment.plan.warnings.append(f"{subject} was not checked against {format_some(silent)}: no response")
        obstacles = find_obstacles(plugin.name, manifest, plugin.nodes, self._hosts)
        self._problems += [plugin.problem(*obstacle) for obstacle in obstacles]
        return not obstacles

    async def _add_classes(self, entries: PlannedEntries) -> None:
        """Tell the planners of the classes that the nodes do not have yet: the changing ones, and a rollout's."""
        shipment, resources = self._shipment, call_resources(self._bus)
        shipment.running = {each.cls: each.controller for each in (await resources.classes()).items}
        self._problems += _find_clashes(shipment)
        unfinished = (await resources.rollout_status()).unfinished or ()
        remaining: set[str] = set()
        for plugin, description in shipment.after.items():
            if not entries.after.get(plugin.name, {}).get("enabled", True):
                continue
            remaining |= description.class_names
            if plugin in shipment.changing or plugin.declaration in unfinished:
                for cls in description.classes:
                    known = shipment.plan.classes.get(cls["name"], PlannedClass(cls))
                    shipment.plan.classes[cls["name"]] = PlannedClass(known.description, known.nodes + plugin.nodes)
        # A plugin that is only dropped is left out, since it runs until its resources have been removed.
        changing = {plugin.name for plugin in shipment.changing}
        removed: set[str] = set()
        for plugin, description in shipment.before.items():
            if plugin.name in changing or entries.is_changed(plugin.name):
                removed |= description.class_names - remaining
        shipment.plan.removed_classes = sorted(removed)

    async def _check_sections(self, served: Collection[str]) -> None:
        """Report the file's sections that shipped components serve. Only a running one can plan its section."""
        plugins = {section: plugin for plugin, each in self._shipment.after.items() for section in each.sections}
        if not plugins or self._file.is_single_command:
            return
        outline = await asyncio.to_thread(read_outline, self._file.text, self._file.name, plugins)
        for section in outline.sections:
            plugin = plugins[section]
            if section not in served:
                message = f"the section '{section}' needs the plugin {plugin.name}, which does not run on this node"
                hint = "apply the plugin without that section first, and then the section on one of its nodes"
                self._problems.append(plugin.problem(message, hint))
            elif plugin not in self._shipment.before:
                warning = f"the section '{section}' was checked by the version of {plugin.name} that runs now"
                self._shipment.plan.warnings.append(warning)


def _find_clashes(shipment: Shipment) -> Iterator[Problem]:
    """Yield an error for each name or class of a changing plugin that is another's."""
    for plugin in shipment.changing:
        if (description := shipment.after.get(plugin)) is None:
            continue
        owners = shipment.running | dict.fromkeys(HEALTH_CLASSES, "covey")
        for other, each in shipment.after.items():
            if other.name != plugin.name:
                owners |= dict.fromkeys(each.class_names, other.name)
            elif each.package != description.package:
                message = f"resources/{other.declaration} has a plugin '{plugin.name}' of the package {each.package}"
                yield plugin.problem(message, "give one of the entry points another name")
        for cls in sorted(description.class_names):
            if owners.get(cls, plugin.name) != plugin.name:
                message = f"the class {cls} of {description.package} already belongs to the controller '{owners[cls]}'"
                yield plugin.problem(message, "a class has one controller, so rename the class")
