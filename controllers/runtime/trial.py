"""Find out what a controller would do with new settings, before they are stored for the whole cluster.

A trial validates the options and describes the classes. It runs no set-up hook and no discovery. It does run what the
options name, such as an OCF agent's `meta-data`, so only an admin may request one.
"""

import asyncio
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import replace
from inspect import iscoroutinefunction
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

import msgspec
from covey.bus.threads import run_on_daemon_thread
from covey.config.cluster_file import Sections
from covey.config.fields.field_types import ANY_HOST
from covey.config.loading.findings import Finding, Severity
from covey.config.node import AnyOptions, ControllerSettings, OptionsOf, option_checks
from covey.config.secrets.known_secrets import scrub
from covey.controllers.api.base import GROUP, Member, Node, Resource
from covey.controllers.schema.classes import ClassDescription, to_wire
from covey.controllers.schema.code_values import attributes_for_code
from covey.controllers.schema.queries import AssignedResource
from covey.errors import CoveyError, PluginError
from covey.plugins.manager import PluginManager
from covey.plugins.tracebacks import format_error
from pydantic import BaseModel

from .binding import BoundController, add_described_classes, bind
from .inventory import Inventory
from .lifecycle import checked_messages, find_validator
from .options import create_controller, options_model, validate_options

SECTION = "controllers"
VALIDATION_SECONDS = 60.0


class TrialRequest(msgspec.Struct, frozen=True):
    """A controller and its options on this node. With `text`, its entry in that cluster file is validated first."""

    controller: str
    options: dict[str, Any]
    folder: str
    node: Node
    text: str = ""
    file: str = ""


class OptionProblem(msgspec.Struct, frozen=True):
    """A problem at a path below the options. The empty path means that the controller would not start."""

    path: tuple[str | int, ...]
    message: str
    hint: str = ""
    severity: Severity = "error"


class Trial(msgspec.Struct, frozen=True):
    """The result. `keys` has the resources of the classes for which the options list them all.

    `validated` means that the options model has accepted the entry in the cluster file.
    """

    findings: list[Finding] = []
    problems: list[OptionProblem] = []
    classes: list[dict[str, Any]] = []
    keys: dict[str, list[dict[str, Any]]] = {}
    validated: bool = False
    load_failure: str | None = None
    """Why `inspect_controller` could not load the classes."""


def read_section(
    text: str, file: str, folder: str, options_of: OptionsOf, unchanged: Mapping[str, Any] = {}
) -> Sections:
    """Read the section of a cluster file. Files that it names are not opened, since each node has its own."""

    def check(data: Any, _: Mapping[str, Any]) -> Iterator[Any]:
        section = data.get(SECTION) if isinstance(data, dict) else None
        for name, entry in section.items() if isinstance(section, dict) else ():
            if isinstance(entry, dict) and entry != unchanged.get(name):
                yield from option_checks("controller", name, entry.get("options"), options_of, shared=True)

    context = {ANY_HOST: True, "folder": Path(folder)}
    return Sections(text, file, {SECTION: ControllerSettings}, "config.", check=check, context=context)


def try_controller(request: TrialRequest) -> Trial:
    """Load a controller in this process. Never raises for what the controller does. Blocks."""
    validated = False
    try:
        bound = _load(request.controller)
        model = options_model(bound.controller)
        if request.text and (findings := _validate_entry(request, model)):
            return Trial(findings)
        validated = bool(request.text)
        return msgspec.structs.replace(_describe(request, bound, model), validated=validated)
    except Exception as error:
        reason = error.message if isinstance(error, CoveyError) else format_error(error)
        return Trial(problems=[OptionProblem((), scrub(reason))], validated=validated)


def inspect_controller(request: TrialRequest) -> Trial:
    """Like `try_controller`, but run and open nothing that the options name. `problems` say what is left unknown."""
    try:
        bound = _load(request.controller)
        model = options_model(bound.controller)
        if request.text and (findings := _validate_entry(request, model)):
            return Trial(findings)
        if not bound.describes:
            return Trial(classes=[to_wire(cls) for cls in bound.description.classes])
        # Only the inline classes of `exec` are known to be described without running or reading anything.
        inline = {"classes": request.options.get("classes", {})} if request.controller == "exec" else {}
        trial = _describe(msgspec.structs.replace(request, options=inline), bound, model) if inline else Trial()
        is_complete = bool(inline) and not request.options.get("files")
        problems = [] if is_complete else [OptionProblem((), "the classes that it finds on the nodes")]
        return Trial(problems=problems, classes=trial.classes, keys=trial.keys)
    except Exception as error:
        reason = scrub(error.message if isinstance(error, CoveyError) else format_error(error))
        problem = OptionProblem((), f"its classes, which cannot be loaded here: {reason}")
        return Trial(problems=[problem], load_failure=reason)


def validate_without_node(
    cls: ClassDescription, items: Sequence[AssignedResource], contents: Mapping[str, bytes], has_options: bool
) -> list[str]:
    """Run the validator of a class in this process, if it has one. Blocks, and raises what the controller raises."""
    bound = _load(cls.controller)
    if not (name := find_validator(controller := bound.controller)):
        return [""] * len(items)
    if has_options:
        raise PluginError("it needs the options of its controller")
    inventory, reader = Inventory(bound.description, lambda: 1), _Contents(contents)
    resources = [
        replace(inventory.resource(cls, each.key), attributes=attributes_for_code(cls, each.values)) for each in items
    ]

    def validate(state: str) -> list[str]:
        method = getattr(create_controller(controller, node=Node(state=state, cluster_reader=reader)), name)
        result = asyncio.run(method(resources)) if iscoroutinefunction(method) else method(resources)
        return checked_messages(result, method, resources)

    with TemporaryDirectory() as state:
        return run_on_daemon_thread(lambda: validate(state), "validator").result(VALIDATION_SECONDS)


class _Contents:
    """A cluster that has nothing but the contents of one file."""

    def __init__(self, contents: Mapping[str, bytes]) -> None:
        self._contents = contents

    def content(self, reference: str) -> bytes:
        return self._contents[reference]

    def declared(self, class_name: str) -> list[Resource]:
        return []

    def members(self) -> list[Member]:
        return Node().members()


def _load(name: str) -> BoundController:
    plugins = PluginManager()
    loaded = plugins.load(GROUP, only=[name])
    if name not in loaded:
        raise PluginError(next((status.reason for status in plugins.status(GROUP) if status.name == name), "not found"))
    return bind(name, loaded[name])


def _validate_entry(request: TrialRequest, model: type[BaseModel] | None) -> list[Finding]:
    section = read_section(
        request.text, request.file, request.folder, lambda name: model if name == request.controller else AnyOptions
    )
    return [finding for finding in section.findings(()) if finding.severity == "error"]


def _describe(request: TrialRequest, bound: BoundController, model: type[BaseModel] | None) -> Trial:
    if not bound.describes:
        if model is not None:
            validate_options(model, request.options, request.folder)
        return Trial(classes=[to_wire(cls) for cls in bound.description.classes])
    node = replace(request.node, plugin=bound.name)
    instance = create_controller(bound.controller, request.options, request.folder, node)
    classes = add_described_classes(bound, instance.describe()).description.classes
    problems = [
        OptionProblem(problem.path, scrub(problem.message), problem.hint, problem.severity)
        for problem in getattr(instance, "option_problems", tuple)()
    ]
    keys: dict[str, list[dict[str, Any]]] = getattr(instance, "configured_keys", dict)()
    return Trial(problems=problems, classes=[to_wire(cls) for cls in classes], keys=keys)
