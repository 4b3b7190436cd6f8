"""Reading the file of `covey cluster apply`, whose sections map names to entries.

Each planner of sections reads the whole text and ignores the other sections, so findings keep their positions.
"""

from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from typing import Annotated, Any, Literal, NamedTuple

from pydantic import BaseModel, ConfigDict, Field, ValidationError, WrapValidator, create_model

from .fields.field_types import Name
from .loading.findings import Finding, Problem
from .loading.loader import Check, read_bytes
from .loading.yaml_tree import CLUSTER_FILE_LIMITS

CODE_PREFIX = "cluster."


class Outline(NamedTuple):
    """The sections that a file has, the findings about its syntax and top level, and the owner that it names."""

    sections: list[str]
    findings: list[Finding]
    owner: str | None


def read_outline(text: str, file: str, sections: Collection[str], skip: str = "") -> Outline:
    """Read the top level of a file, given the known `sections`.

    Errors inside the section `skip` may be missing, and are left to its planner.
    """
    present: list[str] = []
    owner: str | None = None

    def read_owner(value: Any, validate: Callable[[Any], str]) -> None:
        nonlocal owner
        # A plugin may have a section named `owner`, which is a mapping or empty.
        if "owner" not in sections or isinstance(value, str):
            owner = validate(value)

    def collect(values: Any, _: Mapping[str, Any]) -> Iterator[Problem]:
        present[:] = [name for name in sections if isinstance(values, Mapping) and name in values]
        if not isinstance(values, Mapping) or "covey" in values:
            return
        if node_keys := [name for name in ("cluster", "node") if name in values and name not in sections]:
            message = f"this is not a cluster file: '{node_keys[0]}' is a section of a node file"
            hint = "a node reads it with `covey node start FILE`, and again with `covey reload`"
            yield Problem((node_keys[0],), "unknown_key", message, hint, at_key=True, wrong_file=True)

    fields: dict[str, Any] = {"covey": (Literal[1], Field(examples=[1]))}
    fields["owner"] = (Annotated[Name, WrapValidator(read_owner)], Field(default=None, examples=["web"]))
    for index, name in enumerate(sections):
        fields[f"section_{index}"] = (Any, Field(default=None, alias=name))
    model = create_model("ClusterFile", __config__=ConfigDict(extra="forbid"), **fields)
    limits = CLUSTER_FILE_LIMITS._replace(skipped=skip or None)
    _, findings = read_bytes(
        text.encode(), model, file=file, prefix=CODE_PREFIX, check=collect, literal=True, limits=limits
    )
    if findings and skip:  # They may be false, since the skipped section can define anchors for the others.
        return read_outline(text, file, sections)
    if owner is not None and "owner" in present:
        present.remove("owner")
    return Outline(present, findings, owner)


class Sections:
    """Some sections of a file, validated against the models of their entries.

    `written` has each section that is present, with its entries as plain data. `entries` has the valid ones as models,
    even if others are invalid, so that one run finds all errors. `check` and `context` are as for `read_bytes`.
    `base` is a base class for the model of the file, which can add defaults.
    """

    def __init__(
        self,
        text: str,
        file: str,
        models: Mapping[str, type[BaseModel]],
        prefix: str = CODE_PREFIX,
        key: Any = Name,
        *,
        check: Check | None = None,
        context: Mapping[str, Any] | None = None,
        base: type[BaseModel] = BaseModel,
    ) -> None:
        self._check, self._context = check, context
        self._data, self._file, self._prefix = text.encode(), file, prefix
        fields: dict[str, Any] = {
            f"section_{index}": (dict[key, model], Field(default={}, alias=name))  # type: ignore[valid-type]
            for index, (name, model) in enumerate(models.items())
        }
        self._model = create_model("Sections", __base__=base, **fields)
        self._names = tuple(models)
        self.written: dict[str, dict[str, Any]] = {}
        parsed, self._findings = self._read(())
        self.entries: dict[str, dict[str, Any]] = {
            name: dict(getattr(parsed, field)) if parsed else self._valid_entries(model, name)
            for field, (name, model) in zip(fields, models.items(), strict=True)
        }

    def findings(self, problems: Sequence[Problem]) -> list[Finding]:
        """Return the findings of the models, and the problems with their positions."""
        return self._read(problems)[1] if problems else self._findings

    def _read(self, problems: Iterable[Problem]) -> tuple[BaseModel | None, list[Finding]]:
        def collect(values: Any, context: Mapping[str, Any]) -> Iterable[Any]:
            present = [name for name in self._names if isinstance(values, Mapping) and name in values]
            self.written = {name: values[name] if isinstance(values[name], dict) else {} for name in present}
            return [*problems, *(self._check(values, context) if self._check else ())]

        return read_bytes(
            self._data,
            self._model,
            file=self._file,
            prefix=self._prefix,
            context=self._context,
            check=collect,
            literal=True,
            limits=CLUSTER_FILE_LIMITS,
        )

    def _valid_entries(self, model: type[BaseModel], section: str) -> dict[str, Any]:
        entries = {}
        for name, entry in self.written.get(section, {}).items():
            with suppress(ValidationError):
                entries[name] = model.model_validate({} if entry is None else entry, context=self._context)
        return entries
