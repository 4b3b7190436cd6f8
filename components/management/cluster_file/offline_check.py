"""Validates a cluster file without a cluster, with the checks of the sections' planners that need none.

It imports the installed plugins and calls their validators, but runs nothing that the file names, and no discovery. A
name that the file does not define may exist in the cluster, so it is only a warning.
"""

from collections.abc import Iterable, Mapping
from pkgutil import resolve_name
from typing import Any

import msgspec
from covey.components.dcm.definitions import NetworkTable
from covey.components.dcm.network.topology import CORE_SERVICES, Networks
from covey.components.dcm.node.state import new_id
from covey.components.dcm.plugins.declaration import COMPONENTS_GROUP
from covey.components.dcm.plugins.loading import read_declaration
from covey.components.interfaces.cluster_file import ContentSource
from covey.components.management.alerts.health.classes import load_descriptions
from covey.components.management.alerts.models.conditions import (
    ConditionSection,
    FileWithConditions,
    ResponseSection,
    condition_problems,
)
from covey.components.management.declared.apply.local_check import check_declarations
from covey.components.sections.declaration_entry import DeclarationEntry
from covey.components.sections.plan import APPLICATIONS_SECTION, BUILT_IN_SECTIONS, FUNCTION, ClusterFile, PlannedClass
from covey.components.sections.section import Section, check_without_cluster, unverified
from covey.config.cluster_file import Sections, read_outline
from covey.config.loading.error_messages import suggestion_hint
from covey.config.loading.findings import Finding, Problem
from covey.controllers.api.base import GROUP, Node
from covey.controllers.runtime.options import known_options
from covey.controllers.runtime.trial import TrialRequest, inspect_controller, read_section, validate_without_node
from covey.controllers.schema.classes import ClassDescription, from_wire
from covey.controllers.schema.queries import AssignedResource
from covey.controllers.schema.selection import field_types
from covey.errors import PluginError
from covey.plugins.manager import PluginManager
from covey.plugins.tracebacks import format_error

from .application_section import ApplicationSection
from .apply import without_duplicates
from .declared_units import find_unit_problems
from .network_file import NetworkDraft, read_networks

LEFT_TO_THE_CLUSTER = {
    "controllers": "the files and programs that the options name, and whether the controllers start on the nodes",
    "networks": "whether the nodes can still reach each other",
    "subnets": "overlaps with the cluster's other subnets, and the addresses of its nodes",
    "conditions": "whether every node can evaluate them",
    "responses": "their programs and secret files, and the placeholders of their bodies",
    "resources": "the names of nodes, secret files, the units of numbers, and what the nodes would change",
}


class OfflineCheck:
    """Collects the `findings` of a file, and by section what remains `unchecked`."""

    def __init__(
        self, text: str, name: str, sources: dict[str, ContentSource] | None = None, contents: Mapping[str, bytes] = {}
    ) -> None:
        self.findings: list[Finding] = []
        self.unchecked: dict[str, list[str]] = {}
        self.classes: dict[str, ClassDescription] = {}
        self._file = ClusterFile(text, name, sources=sources or {})
        self._plugins = PluginManager()
        self._components: list[str] = []
        self._contents = contents
        self._configured: set[str] = set()
        self._load_failures: list[str] = []

    def run(self) -> None:
        """Check the file."""
        plugin_sections = {APPLICATIONS_SECTION: ApplicationSection} | self._load_sections()
        outline = read_outline(self._file.text, self._file.name, {*BUILT_IN_SECTIONS, *plugin_sections})
        present = outline.sections
        self.findings = outline.findings
        self.unchecked = {name: [what] for name, what in LEFT_TO_THE_CLUSTER.items() if name in present}
        if outline.owner:
            self.unchecked["owner"] = ["whether entries of these names belong to another owner"]
        if present:
            self._check_controllers()
            self._check_networks()
            self._check_conditions()
            class_hint = "; ".join(self._load_failures)
            self.findings += check_declarations(self._file, self._contents, self._validate, class_hint)
        for name in sorted(set(present) - set(BUILT_IN_SECTIONS)):
            if (section := plugin_sections[name]) is None:
                self.unchecked[name] = ["its entries, since its plugin does not describe them"]
                continue
            self.findings += check_without_cluster(section, self._file)
            self.unchecked[name] = [section.left_to_the_cluster]
        if "resources" in present and not any(finding.severity == "error" for finding in self.findings):
            self._check_units(plugin_sections.get("failover"))
        self.findings = without_duplicates(self.findings)

    def _load_sections(self) -> dict[str, type[Section] | None]:
        """Return the sections of the installed components, with their classes where those are declared."""
        sections: dict[str, type[Section] | None] = {}
        for candidate in self._plugins.loadable(COMPONENTS_GROUP):
            if (declaration := read_declaration(candidate.name).declaration) is None:
                continue
            self._components.append(declaration.name)
            sections |= {each.removeprefix(FUNCTION): None for each in declaration.offers if each.startswith(FUNCTION)}
            for target in declaration.sections:
                try:
                    section = resolve_name(target)
                    sections[section.name] = section
                except Exception as error:
                    raise PluginError(f"cannot load the section {target}: {format_error(error)}") from error
        return sections

    def _check_controllers(self) -> None:
        """Check the section, and learn the classes of all installed controllers."""
        text, name = self._file.text, self._file.name
        parsed = read_section(text, name, "", known_options(self._plugins))
        written, entries = parsed.written.get("controllers", {}), parsed.entries["controllers"]
        installed = [candidate.name for candidate in self._plugins.loadable(GROUP)]
        planned = {}
        for controller in installed:
            options = entries[controller].options if controller in entries else {}
            self._configured.update([controller] if options else [])
            source = (text, name) if controller in written else ("", "")
            trial = inspect_controller(TrialRequest(controller, dict(options), "", Node(), *source))
            self.findings += trial.findings
            for description in trial.classes:
                keys = trial.keys.get(description["name"])
                planned[description["name"]] = PlannedClass(description, keys=None if keys is None else tuple(keys))
            if trial.load_failure is not None:
                self._load_failures.append(f"the controller {controller} cannot be loaded: {trial.load_failure}")
            if controller in written:
                self.unchecked["controllers"] += [f"{controller}: {problem.message}" for problem in trial.problems]
        self.classes = {cls: from_wire(each.description) for cls, each in planned.items()}
        self._file = msgspec.structs.replace(self._file, classes=planned)
        self.findings += parsed.findings(
            [
                unverified(("controllers", each), f"the controller '{each}'", suggestion_hint(each, installed))
                for each in sorted(written.keys() - set(installed))
            ]
        )

    def _validate(
        self, cls: ClassDescription, items: list[AssignedResource], contents: Mapping[str, bytes]
    ) -> list[str]:
        """Run the validator of a class. Options may name a command, so a controller that has some is not created."""
        try:
            return validate_without_node(cls, items, contents, has_options=cls.controller in self._configured)
        except Exception as error:
            self.unchecked["resources"].append(f"what the validator of {cls.name} would reject: {format_error(error)}")
            return [""] * len(items)

    def _check_networks(self) -> None:
        parsed = read_networks(self._file.text, self._file.name)
        services = {*CORE_SERVICES, *self._components}
        draft = NetworkDraft(Networks(NetworkTable(), {}), parsed, self._file.prunes, services, new_id)
        self.findings += parsed.findings(_tolerate_unknown_names(draft.problems))

    def _check_conditions(self) -> None:
        models: dict[str, Any] = {"conditions": ConditionSection, "responses": ResponseSection}
        parsed = Sections(self._file.text, self._file.name, models, "condition.", base=FileWithConditions)
        written = {name: each for name, each in parsed.written.get("conditions", {}).items() if isinstance(each, dict)}
        attributes = {cls: [field_types(each)] for cls, each in {**self.classes, **load_descriptions()}.items()}
        problems = condition_problems(written, attributes, parsed.written.get("responses", {}))
        self.findings += parsed.findings(_tolerate_unknown_names(problems))

    def _check_units(self, failover: type[Section] | None) -> None:
        models: dict[str, Any] = {"resources": DeclarationEntry}
        if failover is not None:
            models["failover"] = failover.entry
        parsed = Sections(self._file.text, self._file.name, models)
        declarations = {name: entry.model_dump(by_alias=True) for name, entry in parsed.entries["resources"].items()}
        services = {
            name: entry.model_dump(by_alias=True, include={"resources"})
            for name, entry in parsed.entries.get("failover", {}).items()
        }
        self.findings += parsed.findings(find_unit_problems(declarations, services, declarations, services))


def _tolerate_unknown_names(problems: Iterable[Problem]) -> list[Problem]:
    """Turn the errors about names that the cluster may have into warnings."""
    return [
        each._replace(severity="warning", message=f"{each.message} here, so the cluster must have it")
        if each.code.startswith("unknown_")
        else each
        for each in problems
    ]
