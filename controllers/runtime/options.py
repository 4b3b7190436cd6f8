"""Validate controller options against the pydantic model in the controller's `options` annotation."""

from __future__ import annotations

import inspect
import json
import os
import typing
from collections.abc import Mapping
from functools import cache
from pathlib import Path
from typing import Any

from pydantic import BaseModel

from ...config.loading.findings import Finding
from ...config.loading.loader import read_bytes
from ...config.node import AnyOptions, OptionsOf
from ...errors import PluginError
from ...plugins.discovery import Candidate
from ...plugins.manager import PluginManager
from ..api.base import GROUP, Controller, Node
from ..schema.description import description_files


def options_model(controller: type[Controller]) -> type[BaseModel] | None:
    """Return the model of a controller's options, None when it has none. Raises PluginError."""
    hint = "annotate it with a pydantic model: options: GpuOptions"
    try:
        found = typing.get_type_hints(controller)["options"]
    except Exception as error:
        raise PluginError(f"the annotations of {controller.__name__} cannot be read: {error}", hint) from error
    if found is Any:
        return None
    if not inspect.isclass(found) or not issubclass(found, BaseModel):
        raise PluginError(f"'options' of {controller.__name__} must be a pydantic model, not {found!r}", hint)
    return found


def create_controller(
    controller: type[Controller],
    given: Mapping[str, Any] | None = None,
    folder: str | Path = "",
    node: Node | None = None,
) -> Controller:
    """Instantiate a controller, setting `options` and `node` before `__init__` runs.

    Paths in `given` are relative to `folder`. Raises PluginError for invalid options.
    """
    model = options_model(controller)
    made = controller.__new__(controller)
    made.node = node or Node()
    if model is not None:
        made.options = validate_options(model, given or {}, folder)
    elif given:
        raise PluginError(f"{controller.__name__} has no options, but the node configuration sets some", "remove them")
    made.__init__()  # type: ignore[misc]
    return made


def has_work(candidate: Candidate, settings: Mapping[str, Any]) -> bool:
    """Whether a controller may have classes. A built-in one needs a description file or options."""
    given = (settings.get(candidate.name) or {}).get("options")
    return bool(given) or not candidate.shipped or _described(candidate.value.partition(":")[0])


@cache
def _described(ours: str) -> bool:
    """Whether there is a description file beside one of covey's own modules; that changes with the code alone."""
    return bool(description_files(ours))


def known_options(plugins: PluginManager) -> OptionsOf:
    """Return a lookup for option models. Third-party options are accepted here and validated in their own process."""
    ours = {one.name for one in plugins.candidates(GROUP) if one.shipped}

    def options_of(name: str) -> type[BaseModel] | None:
        found = plugins.load(GROUP, only=[name]).get(name) if name in ours else None
        return AnyOptions if found is None else options_model(found)

    return options_of


def check_referenced_files(model: type[BaseModel], given: Mapping[str, Any], folder: str | Path) -> list[Finding]:
    """Validate the files that the options refer to, if the model has a `findings` method."""
    findings = getattr(validate_options(model, given, folder), "findings", None)
    return list(findings()) if callable(findings) else []


def in_one_line(findings: list[Finding]) -> str:
    """Format findings on one line, without positions."""
    return "; ".join(one.message + (f" ({', '.join(one.hint.splitlines())})" if one.hint else "") for one in findings)


def validate_options(model: type[BaseModel], given: Mapping[str, Any], folder: str | Path) -> BaseModel:
    """Return options as an instance of their model. Paths are relative to `folder`. Raises PluginError."""
    text = json.dumps(given, ensure_ascii=False).encode()  # JSON is YAML, so it takes the way of every file
    found, findings = read_bytes(text, model, file="options", context={"folder": Path(folder)}, literal=True)
    if found is None:
        raise PluginError(f"invalid options: {in_one_line(findings)}", "run `covey config check` for details")
    for name, value in found:
        if isinstance(value, Path) and name in given:  # of a type of pydantic's own, which knows no folder
            object.__setattr__(found, name, Path(folder) / os.path.expanduser(value))  # noqa: PTH111
    return found
