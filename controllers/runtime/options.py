"""Validate controller options against the pydantic model in the controller's `options` annotation."""

import inspect
import json
from collections.abc import Mapping
from functools import cache, partial, reduce
from operator import getitem
from pathlib import Path
from typing import Any

from covey.bus.annotations import evaluate_annotation
from covey.config.fields.field_types import resolve_path
from covey.config.fields.quantity_text import parse_seconds
from covey.config.loading.findings import Finding
from covey.config.loading.loader import read_bytes
from covey.config.node import AnyOptions, OptionsOf
from covey.controllers.api.base import GROUP, Controller, Node
from covey.controllers.schema.description import description_files
from covey.errors import PluginError, UsageError
from covey.plugins.discovery import Candidate
from covey.plugins.manager import PluginManager
from pydantic import BaseModel, ValidationError


def options_model(controller: type[Controller]) -> type[BaseModel] | None:
    """Return the model of a controller's options, None when it has none. Raises PluginError."""
    hint = "annotate it with a pydantic model: options: GpuOptions"
    try:
        model = evaluate_annotation(controller, "options", include_extras=False)
    except UsageError as error:
        raise PluginError(error.message, error.hint) from None
    except Exception as error:
        raise PluginError(f"the annotations of {controller.__name__} cannot be read: {error}", hint) from error
    if model is Any:
        return None
    if not inspect.isclass(model) or not issubclass(model, BaseModel):
        raise PluginError(f"'options' of {controller.__name__} must be a pydantic model, not {model!r}", hint)
    return model


def create_controller(
    controller: type[Controller],
    options: Mapping[str, Any] | None = None,
    directory: str | Path = "",
    node: Node | None = None,
) -> Controller:
    """Instantiate a controller, setting `options` and `node` before `__init__` runs.

    Paths in `options` are relative to `directory`. Raises PluginError for invalid options.
    """
    model = options_model(controller)
    instance = controller.__new__(controller)
    instance.node = node or Node()
    if model is not None:
        instance.options = validate_options(model, options or {}, directory)
    elif options:
        raise PluginError(f"{controller.__name__} has no options, but the node configuration sets some", "remove them")
    instance.__init__()  # type: ignore[misc]
    return instance


def split_unknown_options(
    controller: type[Controller], options: Mapping[str, Any], directory: str | Path
) -> tuple[dict[str, Any], list[str]]:
    """Return the options without those that a controller would refuse as unknown, and the paths of those."""
    model = options_model(controller)
    if model is None:
        return {}, list(options)
    text = json.dumps(options, ensure_ascii=False)
    known, unknown = json.loads(text), []
    try:
        model.model_validate_json(text, strict=True, context={"folder": Path(directory).absolute()})
    except ValidationError as invalid:
        locations = [error["loc"] for error in invalid.errors() if error["type"] == "extra_forbidden"]
        unknown = [".".join(map(str, each)) for each in locations if _delete_option(known, each)]
    return known, unknown


def _delete_option(options: Any, location: tuple[Any, ...]) -> bool:
    """Delete the value at an error's location, unless that leads through a union, whose other members may have it."""
    try:
        del reduce(getitem, location[:-1], options)[location[-1]]
    except LookupError, TypeError:
        return False
    return True


def has_work(candidate: Candidate, settings: Mapping[str, Any]) -> bool:
    """Whether a controller may have classes. A built-in one needs a description file or options."""
    options = (settings.get(candidate.name) or {}).get("options")
    return bool(options) or not candidate.is_built_in or _has_description_file(candidate.value.partition(":")[0])


@cache
def _has_description_file(module: str) -> bool:
    """Whether a built-in module has a description file. The result is cached, because it changes only with the code."""
    return bool(description_files(module))


def known_options(plugins: PluginManager) -> OptionsOf:
    """Return a lookup for option models. Third-party options are accepted here and validated in their own process."""
    builtin_names = {candidate.name for candidate in plugins.candidates(GROUP) if candidate.is_built_in}

    def options_of(name: str) -> type[BaseModel] | None:
        controller = plugins.load(GROUP, only=[name]).get(name) if name in builtin_names else None
        return AnyOptions if controller is None else options_model(controller)

    return options_of


def check_referenced_files(model: type[BaseModel], options: Mapping[str, Any], directory: str | Path) -> list[Finding]:
    """Validate the files that the options refer to, if the model has a `findings` method."""
    findings = getattr(validate_options(model, options, directory), "findings", None)
    return list(findings()) if callable(findings) else []


def format_findings_inline(findings: list[Finding]) -> str:
    """Format findings on one line, without positions."""
    return "; ".join(
        finding.message + (f" ({', '.join(finding.hint.splitlines())})" if finding.hint else "") for finding in findings
    )


def validate_options(model: type[BaseModel], options: Mapping[str, Any], directory: str | Path) -> BaseModel:
    """Return options as an instance of their model. Paths are relative to `directory`. Raises PluginError."""
    folder = Path(directory).absolute()
    read = partial(read_bytes, model=model, file="options", context={"folder": folder}, literal=True)
    text = json.dumps(options, ensure_ascii=False).encode()  # JSON is YAML, so the file loader can validate it.
    instance, findings = read(text)
    if instance is None:
        instance, findings = read(_with_iso_durations(text, model, folder))
    if instance is None:
        raise PluginError(
            f"invalid options: {format_findings_inline(findings)}", "correct them in the node file or the cluster file"
        )
    _resolve_paths(instance, folder)
    return instance


def _with_iso_durations(text: bytes, model: type[BaseModel], directory: Path) -> bytes:
    """Rewrite each duration such as `30s` that a `timedelta` field refuses in the ISO 8601 form that it takes."""
    options = json.loads(text)
    try:
        model.model_validate_json(text, strict=True, context={"folder": directory})
    except ValidationError as invalid:
        for error in invalid.errors():
            if error["type"] == "time_delta_parsing":
                options = _convert_duration(options, error["loc"])
    return json.dumps(options, ensure_ascii=False).encode()


def _convert_duration(value: Any, location: tuple[Any, ...]) -> Any:
    """Convert the text at an error's location, whose other steps name the members of unions."""
    if isinstance(value, str):
        seconds = parse_seconds(value)
        return value if seconds is None else f"PT{seconds:f}S"
    if not isinstance(value, dict | list):
        return value
    for index, step in enumerate(location):
        if step in (value if isinstance(value, dict) else range(len(value))):
            value[step] = _convert_duration(value[step], location[index + 1 :])
            break
    return value


def _resolve_paths(value: Any, directory: Path) -> Any:
    """Resolve the given paths at any depth, which pydantic's own types do not. A model is changed in place."""
    if isinstance(value, Path):
        return resolve_path(value, directory)
    if type(value) in (list, tuple, set, frozenset):
        return type(value)(_resolve_paths(item, directory) for item in value)
    if type(value) is dict:
        return {name: _resolve_paths(item, directory) for name, item in value.items()}
    if isinstance(value, BaseModel):
        for name in value.model_fields_set & type(value).model_fields.keys():
            object.__setattr__(value, name, _resolve_paths(getattr(value, name), directory))  # It may be frozen.
    return value
