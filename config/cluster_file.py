"""Reading the file of `covey cluster apply`, whose sections map names to entries.

Each owner of sections reads the whole text and ignores the other sections, so findings keep their positions.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from typing import Any, Literal

from pydantic import BaseModel, ConfigDict, Field, ValidationError, create_model

from .fields.field_types import Name
from .loading.error_locator import Problem
from .loading.findings import Finding
from .loading.loader import read_bytes
from .loading.yaml_tree import Limits

LIMITS = Limits(bytes=1024 * 1024, nodes=200_000)
PREFIX = "cluster."


def read_outline(text: str, file: str, sections: Collection[str]) -> tuple[list[str], list[Finding]]:
    """Return which of the known `sections` a file has, and the findings about its syntax and top level."""
    present: list[str] = []

    def look(values: Any, _: Mapping[str, Any]) -> Iterator[Problem]:
        present[:] = [name for name in sections if isinstance(values, Mapping) and name in values]
        return iter(())

    fields: dict[str, Any] = {"covey": (Literal[1], Field(examples=[1]))}
    fields |= {f"section_{at}": (Any, Field(default=None, alias=name)) for at, name in enumerate(sections)}
    model = create_model("ClusterFile", __config__=ConfigDict(extra="forbid"), **fields)
    _, findings = read_bytes(text.encode(), model, file=file, prefix=PREFIX, check=look, literal=True, limits=LIMITS)
    return present, findings


class Sections:
    """Some sections of a file, validated against the models of their entries.

    `written` has each section that is present, with its entries as plain data. `entries` has the valid ones as models,
    even if others are invalid, so that one run finds all errors.
    """

    def __init__(
        self, text: str, file: str, models: Mapping[str, type[BaseModel]], prefix: str = PREFIX, key: Any = Name
    ) -> None:
        self._data, self._file, self._prefix = text.encode(), file, prefix
        fields: dict[str, Any] = {
            f"section_{at}": (dict[key, model], Field(default={}, alias=name))  # type: ignore[valid-type]
            for at, (name, model) in enumerate(models.items())
        }
        self._model = create_model("Sections", **fields)
        self._names = tuple(models)
        self.written: dict[str, dict[str, Any]] = {}
        found, self._findings = self._read(())
        self.entries: dict[str, dict[str, Any]] = {
            name: dict(getattr(found, field)) if found else _valid(model, self.written.get(name, {}))
            for field, (name, model) in zip(fields, models.items(), strict=True)
        }

    def findings(self, problems: Sequence[Problem]) -> list[Finding]:
        """Return the findings of the models, and the problems with their positions."""
        return self._read(problems)[1] if problems else self._findings

    def _read(self, problems: Iterable[Problem]) -> tuple[BaseModel | None, list[Finding]]:
        def look(values: Any, _: Mapping[str, Any]) -> Iterable[Problem]:
            present = [name for name in self._names if isinstance(values, Mapping) and name in values]
            self.written = {name: values[name] if isinstance(values[name], dict) else {} for name in present}
            return problems

        return read_bytes(
            self._data, self._model, file=self._file, prefix=self._prefix, check=look, literal=True, limits=LIMITS
        )


def _valid(model: type[BaseModel], written: Mapping[str, Any]) -> dict[str, Any]:
    found = {}
    for name, entry in written.items():
        with suppress(ValidationError):
            found[name] = model.model_validate({} if entry is None else entry)
    return found
