"""Validate a controller class against its description, without calling its methods.

The entry point name overrides the name in the description, because it is known before import.
"""

from __future__ import annotations

import inspect
import logging
import sys
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

import msgspec

from ...config.suggestions import closest_match
from ...errors import PluginError
from ..api.base import Controller, actions_of
from ..schema.classes import Action, ClassDescription
from ..schema.description import Description, load_builtin_description, load_description, made_description
from ..schema.values import format_value
from .options import in_one_line, options_model

log = logging.getLogger(__name__)

OURS = "covey.controllers.builtin."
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


def bind(name: str, found: Any) -> BoundController:
    """Bind a controller to its description. `name` is the entry point name, or "" to accept any.

    Raises PluginError for an invalid class and InvalidFile for an invalid description.
    """
    if not inspect.isclass(found) or not issubclass(found, Controller):
        kind = "the class" if inspect.isclass(found) else f"a {type(found).__name__}"
        what = f"{kind} {getattr(found, '__name__', '')}".strip()
        raise PluginError(f"{what} is not a covey.Controller", "name a subclass of covey.Controller in the entry point")
    options_model(found)
    marked = actions_of(found)
    if found.describe is not Controller.describe:
        problems = list(_describing(found, marked))
        if problems:
            raise PluginError(f"{found.__name__} defines describe(): {'; '.join(problems)}")
        called = name or found.__name__.lower()
        return BoundController(called, found, Description(called, ()), {}, describes=True)
    path = description_file(found)
    description = load_builtin_description(path) if found.__module__.startswith(OURS) else load_description(path)
    problems = list(_problems(found, description, marked))
    if problems:
        hint = f"compare it with {path.name}"
        raise PluginError(f"{found.__name__} does not match its description: {'; '.join(problems)}", hint)
    if name and description.controller != name:
        text = "%s: 'controller: %s' differs from the entry point name; using '%s'"
        log.warning(text, path, description.controller, name)
        owned = tuple(msgspec.structs.replace(one, controller=name) for one in description.classes)
        description = Description(name, owned, description.file)
    return BoundController(
        name=description.controller,
        controller=found,
        description=description,
        actions={pair: methods[0] for pair, methods in marked.items()},
    )


def add_described_classes(bound: BoundController, classes: Any) -> BoundController:
    """Add the classes returned by `describe()`. Raises PluginError."""
    found: dict[str, ClassDescription] = {}
    for file_format, sections in _documents(classes):
        made, findings = made_description(bound.name, sections, file_format)
        if made is None:
            raise PluginError(f"describe: invalid classes: {in_one_line(findings)}")
        for one in made.classes:
            if found.setdefault(one.name, one) is not one:
                raise PluginError(f"describe: the class {one.name} is described twice")
    description = Description(bound.name, tuple(found.values()))
    with_actions = [one.name for one in description.classes if one.actions]
    if with_actions and bound.controller.run is Controller.run:
        raise PluginError(f"describe: {with_actions[0]} has actions but run() is not implemented")
    problems = list(_readable(bound.controller, description))
    if problems:
        raise PluginError(f"describe: {'; '.join(problems)}")
    return replace(bound, description=description)


def _documents(returned: Any) -> Iterator[tuple[int, Any]]:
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
    owner = next(one for one in controller.__mro__ if "description" in vars(one))
    file = getattr(sys.modules.get(owner.__module__), "__file__", None)
    if not file:
        raise PluginError(f"the module {owner.__module__} of {controller.__name__} has no source file")
    path = Path(file).parent / controller.description
    if not path.is_file():
        files = sorted(one.name for one in path.parent.glob("*.y*ml")) if path.parent.is_dir() else []
        near = closest_match(path.name, files)
        raise PluginError(
            f"the description file {path} of {controller.__name__} does not exist",
            f"did you mean {near}?" if near else "does the package ship its YAML files? (package-data)",
        )
    return path


def _problems(
    controller: type[Controller], description: Description, marked: dict[tuple[str, str], list[str]]
) -> Iterator[str]:
    if controller.discover is Controller.discover:
        yield "discover() is not implemented"
    yield from _readable(controller, description)
    for (class_name, action_name), methods in sorted(marked.items()):
        yield from _marked(controller, description, class_name, action_name, methods)
    for one in description.classes:
        for action in one.actions:
            if (one.name, action.name) not in marked:
                yield f"the action {one.name}.{action.name} is declared but not implemented"


def _readable(controller: type[Controller], description: Description) -> Iterator[str]:
    dynamic = [one.name for one in description.classes if any(found.kind == "dynamic" for found in one.attributes)]
    if dynamic and controller.read is Controller.read:
        yield f"{dynamic[0]} has dynamic attributes but read() is not implemented"


def _describing(controller: type[Controller], marked: Mapping[tuple[str, str], list[str]]) -> Iterator[str]:
    if controller.discover is Controller.discover:
        yield "discover() is not implemented"
    if controller.description:
        yield f"it also has the description file {controller.description!r}: use only one of them"
    for (class_name, action_name), methods in sorted(marked.items()):
        yield f"the action {class_name}.{action_name} of method {methods[0]} must be handled by run()"


def _marked(
    controller: type[Controller], description: Description, class_name: str, action_name: str, methods: list[str]
) -> Iterator[str]:
    place = f"the action {class_name}.{action_name} of method {methods[0]}"
    found = description.get(class_name)
    if found is None:
        yield f"{place}: there is no class {class_name!r}{_near(class_name, [one.name for one in description.classes])}"
        return
    action = found.action(action_name)
    if action is None:
        yield f"{place} is not declared{_near(action_name, [one.name for one in found.actions])}"
        return
    if len(methods) > 1:
        yield f"the action {class_name}.{action_name} is marked on several methods: {', '.join(methods)}"
    for method in methods:
        yield from _signature(place, getattr(controller, method), action)


def _signature(place: str, method: Callable[..., Any], action: Action) -> Iterator[str]:
    parameters = list(inspect.signature(method).parameters.values())[1:]  # without self
    positional = [one for one in parameters if one.kind in (one.POSITIONAL_ONLY, one.POSITIONAL_OR_KEYWORD)]
    if not positional and not any(one.kind is one.VAR_POSITIONAL for one in parameters):
        yield f"{place}: its first parameter must take the resource"
    named = {one.name: one for one in parameters[1:] if one.kind in (one.KEYWORD_ONLY, one.POSITIONAL_OR_KEYWORD)}
    takes_all = any(one.kind is one.VAR_KEYWORD for one in parameters)
    declared = [one.name for one in action.arguments]
    for argument in declared:
        if argument not in named and not takes_all:
            yield f"{place}: it does not take the declared argument {argument!r}"
    for name, parameter in named.items():
        if name not in declared and parameter.default is parameter.empty:
            yield f"{place}: it requires the undeclared argument {name!r}{_near(name, declared)}"


def _near(name: str, known: list[str]) -> str:
    near = closest_match(name, known)
    return f" (did you mean {near!r}?)" if near else ""
