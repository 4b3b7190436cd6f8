"""Reads the section `resources` of a cluster file, and places problems in it.

The parser is imported only when it is needed, because most nodes never plan a file.
"""

from collections.abc import Mapping, Sequence
from typing import TYPE_CHECKING, Any

import msgspec
from covey.components.management.declared.model.declaration import SECTION, Declaration
from covey.components.management.declared.model.selectors import encode_selector
from covey.components.sections.plan import ClusterFile
from covey.config.hints.suggestions import closest_match
from covey.config.loading.findings import Problem

from .ansible_variables import read_as_ansible

if TYPE_CHECKING:
    from covey.config.cluster_file import Sections

Entries = Mapping[str, Any]
"""Declarations as plain data, by name and in the form that the registry stores."""


def parse_section(file: ClusterFile) -> tuple[Sections, dict[str, Any]]:
    """Return the parsed section, and its valid entries."""
    from covey.components.sections.declaration_entry import DeclarationEntry
    from covey.config.cluster_file import Sections

    parsed = Sections(file.text, file.name, {SECTION: DeclarationEntry})
    models = parsed.entries[SECTION]
    entries = {name: model.model_dump(by_alias=True, exclude_defaults=True) for name, model in models.items()}
    entries = {name: encode_selector(entry) for name, entry in entries.items()}
    read_as_ansible(file.text, entries)
    return parsed, entries


def as_declarations(entries: Entries) -> dict[str, Declaration]:
    """Convert valid entries into declarations."""
    return msgspec.convert(entries, dict[str, Declaration])


def problem_at(path: Sequence[Any], message: str, hint: str = "") -> Problem:
    """Return an error at a path within the section."""
    return Problem((SECTION, *path), "refused", message, hint)


def warning_at(path: Sequence[Any], message: str) -> Problem:
    """Return a warning at a path within the section."""
    return problem_at(path, message)._replace(severity="warning")


def suggest(word: str, known: Sequence[str]) -> str:
    """Return the hint for a name that may be misspelt, or ""."""
    match = closest_match(word, known)
    return f"did you mean {match}?" if match else ""
