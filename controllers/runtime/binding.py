"""Validate a controller class against its description, without calling its methods.

The entry point name overrides the name in the description, because it is known before import.
"""

import inspect
import logging
import sys
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

import msgspec
from covey.bus.annotations import read_parameters
from covey.config.hints.suggestions import closest_match
from covey.controllers.api.abilities import Previewable, Restorable
from covey.controllers.api.base import Controller, find_action_methods
from covey.controllers.api.replication import Replicable
from covey.controllers.schema.classes import Action, ClassDescription
from covey.controllers.schema.description import (
    Description,
    load_builtin_description,
    load_description,
    parse_generated_description,
)
from covey.controllers.schema.values import format_value
from covey.errors import PluginError

from .lifecycle import is_single_threaded, list_actor_tasks, list_plain_tasks
from .options import format_findings_inline, options_model

log = logging.getLogger(__name__)

BUILTIN_MODULE_PREFIX = "covey.controllers.builtin."
"""Module prefix of the built-in controllers."""


@dataclass(frozen=True)
class BoundController:
    """A validated controller class. `actions` maps (class, action) to a method name.

    If `describes` is set, the classes come from `describe()` and actions go to `run()`.
    """

    name: str
    controller: type[Controller]
    description: Description
    actions: dict[tuple[str, str], str]
    describes: bool = False

    @property
    def classes(self) -> tuple[ClassDescription, ...]:
        """The controller's resource classes."""
        return self.description.classes


def bind(name: str, controller: Any) -> BoundController:
    """Bind a controller to its description. `name` is the entry point name, or "" to accept any.

    Raises PluginError for an invalid class and InvalidFile for an invalid description.
    """
    if not inspect.isclass(controller) or not issubclass(controller, Controller):
        kind = "the class" if inspect.isclass(controller) else f"a {type(controller).__name__}"
        label = f"{kind} {getattr(controller, '__name__', '')}".strip()
        raise PluginError(
            f"{label} is not a covey.Controller", "name a subclass of covey.Controller in the entry point"
        )
    options_model(controller)
    if is_single_threaded(controller) and (tasks := list_plain_tasks(controller)):
        raise PluginError(
            f"the task {tasks[0]} would occupy the only thread of {controller.__name__}", "declare it with async def"
        )
    action_methods = find_action_methods(controller)
    if controller.describe is not Controller.describe:
        problems = list(_check_describing_controller(controller, action_methods))
        if problems:
            raise PluginError(f"{controller.__name__} defines describe(): {'; '.join(problems)}")
        controller_name = name or controller.__name__.lower()
        return BoundController(controller_name, controller, Description(controller_name, ()), {}, describes=True)
    path = description_file(controller)
    description = (
        load_builtin_description(path)
        if controller.__module__.startswith(BUILTIN_MODULE_PREFIX)
        else load_description(path)
    )
    problems = list(_find_mismatches(controller, description, action_methods))
    if problems:
        hint = f"compare it with {path.name}"
        raise PluginError(f"{controller.__name__} does not match its description: {'; '.join(problems)}", hint)
    if name and description.controller != name:
        text = "%s: 'controller: %s' differs from the entry point name; using '%s'"
        log.warning(text, path, description.controller, name)
        owned = tuple(msgspec.structs.replace(cls, controller=name) for cls in description.classes)
        description = Description(name, owned, description.file)
    return BoundController(
        name=description.controller,
        controller=controller,
        description=_with_abilities(controller, description),
        actions={pair: methods[0] for pair, methods in action_methods.items()},
    )


def add_described_classes(bound: BoundController, classes: Any) -> BoundController:
    """Add the classes returned by `describe()`. Raises PluginError."""
    by_name: dict[str, ClassDescription] = {}
    for file_format, sections in _split_documents(classes):
        parsed, findings = parse_generated_description(bound.name, sections, file_format)
        if parsed is None:
            raise PluginError(f"describe: invalid classes: {format_findings_inline(findings)}")
        for cls in parsed.classes:
            if by_name.setdefault(cls.name, cls) is not cls:
                raise PluginError(f"describe: the class {cls.name} is described twice")
    description = Description(bound.name, tuple(by_name.values()))
    with_actions = [cls.name for cls in description.classes if cls.actions]
    if with_actions and bound.controller.run is Controller.run:
        raise PluginError(f"describe: {with_actions[0]} has actions but run() is not implemented")
    problems = list(_check_required_methods(bound.controller, description))
    if problems:
        raise PluginError(f"describe: {'; '.join(problems)}")
    return replace(bound, description=_with_abilities(bound.controller, description))


def _with_abilities(controller: type[Controller], description: Description) -> Description:
    """Mark each class with the optional abilities that the controller's code has for it."""
    classes = tuple(
        msgspec.structs.replace(
            cls,
            is_restorable=_can_restore(controller, cls),
            is_previewable=issubclass(controller, Previewable),
        )
        for cls in description.classes
    )
    return Description(description.controller, classes, description.file)


def _can_restore(controller: type[Controller], cls: ClassDescription) -> bool:
    if not issubclass(controller, Restorable):
        return False
    if cls.cluster_scoped and not controller.has_shared_copies:
        return False
    return controller.can_restore(cls.name)


def _split_documents(returned: Any) -> Iterator[tuple[int, Any]]:
    """Yield the format and classes of each non-empty part of what `describe()` returned.

    That is a mapping of format 1 classes, `{"covey": FORMAT, "classes": {…}}`, or a list of the latter.
    """
    for document in returned if isinstance(returned, list) and returned else [returned]:
        if isinstance(document, Mapping) and isinstance(document.get("covey"), int):
            if set(document) - {"controller"} != {"covey", "classes"}:
                raise PluginError("describe: next to 'covey', the classes must be under 'classes'")
            if document["classes"] != {}:
                yield document["covey"], document["classes"]
        elif document is not returned or not isinstance(document, Mapping):
            raise PluginError(f"describe: returned {format_value(returned)}, not a mapping of classes")
        elif document:
            yield 1, document


def description_file(controller: type[Controller]) -> Path:
    """Return the path of the description file beside the controller's module. Raises PluginError."""
    if not isinstance(controller.description, str) or not controller.description:
        raise PluginError(
            f"{controller.__name__} has no description file",
            f'set description = "{controller.__name__.lower()}.yaml" and put the file next to the module',
        )
    owner = next(base for base in controller.__mro__ if "description" in vars(base))
    file = getattr(sys.modules.get(owner.__module__), "__file__", None)
    if not file:
        raise PluginError(f"the module {owner.__module__} of {controller.__name__} has no source file")
    path = Path(file).parent / controller.description
    if not path.is_file():
        files = sorted(path.name for path in path.parent.glob("*.y*ml")) if path.parent.is_dir() else []
        match = closest_match(path.name, files)
        raise PluginError(
            f"the description file {path} of {controller.__name__} does not exist",
            f"did you mean {match}?" if match else "does the package ship its YAML files? (package-data)",
        )
    return path


def _find_mismatches(
    controller: type[Controller], description: Description, action_methods: dict[tuple[str, str], list[str]]
) -> Iterator[str]:
    if controller.discover is Controller.discover:
        yield "discover() is not implemented"
    yield from _check_required_methods(controller, description)
    for (class_name, action_name), methods in sorted(action_methods.items()):
        yield from _check_action_methods(controller, description, class_name, action_name, methods)
    for cls in description.classes:
        for action in cls.actions:
            if (cls.name, action.name) not in action_methods:
                yield f"the action {cls.name}.{action.name} is declared but not implemented"


def _check_required_methods(controller: type[Controller], description: Description) -> Iterator[str]:
    dynamic = [
        cls.name for cls in description.classes if any(attribute.kind == "dynamic" for attribute in cls.attributes)
    ]
    if dynamic and controller.read is Controller.read:
        yield f"{dynamic[0]} has dynamic attributes but read() is not implemented"
    yield from _check_abilities(controller)
    if (tasks := list_actor_tasks(controller)) and not any(cls.cluster_scoped for cls in description.classes):
        yield f"{tasks[0]} is an actor task, but no class has `scope: cluster`"
    replicated = [cls.name for cls in description.classes if cls.replication]
    if replicated and not issubclass(controller, Replicable):
        yield f"{replicated[0]} has 'replication' but {controller.__name__} is not a subclass of covey.Replicable"
    elif replicated:
        for method in sorted(getattr(controller, "__abstractmethods__", ())):
            yield f"{replicated[0]} has 'replication' but {method}() is not implemented"


def _check_abilities(controller: type[Controller]) -> Iterator[str]:
    required = {Restorable: ("save", "restore", "define", "undefine"), Previewable: ("preview",)}
    for ability, names in required.items():
        if not issubclass(controller, ability):
            continue
        for name in names:
            if getattr(controller, name) in (getattr(ability, name, None), getattr(Controller, name, None)):
                yield f"it is a covey.{ability.__name__} but {name}() is not implemented"


def _check_describing_controller(
    controller: type[Controller], action_methods: Mapping[tuple[str, str], list[str]]
) -> Iterator[str]:
    if controller.discover is Controller.discover:
        yield "discover() is not implemented"
    if controller.description:
        yield f"it also has the description file {controller.description!r}: use only one of them"
    for (class_name, action_name), methods in sorted(action_methods.items()):
        yield f"the action {class_name}.{action_name} of method {methods[0]} must be handled by run()"


def _check_action_methods(
    controller: type[Controller], description: Description, class_name: str, action_name: str, methods: list[str]
) -> Iterator[str]:
    label = f"the action {class_name}.{action_name} of method {methods[0]}"
    cls = description.get(class_name)
    if cls is None:
        suggestion = _suggestion_suffix(class_name, [declared.name for declared in description.classes])
        yield f"{label}: there is no class {class_name!r}{suggestion}"
        return
    action = cls.action(action_name)
    if action is None:
        yield f"{label} is not declared{_suggestion_suffix(action_name, [declared.name for declared in cls.actions])}"
        return
    if len(methods) > 1:
        yield f"the action {class_name}.{action_name} is marked on several methods: {', '.join(methods)}"
    for method in methods:
        yield from _check_signature(label, getattr(controller, method), action)


def _check_signature(label: str, method: Callable[..., Any], action: Action) -> Iterator[str]:
    parameters = list(read_parameters(method).values())[1:]  # Skip `self`.
    positional = [
        parameter
        for parameter in parameters
        if parameter.kind in (parameter.POSITIONAL_ONLY, parameter.POSITIONAL_OR_KEYWORD)
    ]
    if not positional and not any(parameter.kind is parameter.VAR_POSITIONAL for parameter in parameters):
        yield f"{label}: its first parameter must take the resource"
    named = {
        parameter.name: parameter
        for parameter in parameters[1:]
        if parameter.kind in (parameter.KEYWORD_ONLY, parameter.POSITIONAL_OR_KEYWORD)
    }
    takes_any_keyword = any(parameter.kind is parameter.VAR_KEYWORD for parameter in parameters)
    declared = [argument.name for argument in action.arguments]
    for argument in declared:
        if argument not in named and not takes_any_keyword:
            yield f"{label}: it does not take the declared argument {argument!r}"
    for name, parameter in named.items():
        if name not in declared and parameter.default is parameter.empty:
            yield f"{label}: it requires the undeclared argument {name!r}{_suggestion_suffix(name, declared)}"


def _suggestion_suffix(name: str, known: list[str]) -> str:
    match = closest_match(name, known)
    return f" (did you mean {match!r}?)" if match else ""
