"""Finds the declared files that need a `Mode`, because a node could write a secret for all users. Pure: no I/O.

Without a `Mode`, the `File` controller makes a new file private only if it sees a private key, or takes a secret from
`{file: PATH}`. The entries here are as they are written, so they still name their sources.
"""

from collections.abc import Iterator, Mapping

from covey.components.interfaces.cluster_file import ContentSource
from covey.components.management.declared.model.declaration import has_secret_file
from covey.components.records.declarations import Place, list_places
from covey.config.loading.findings import Problem

from .parsing import Entries


def find_private_sources(entries: Entries, sources: Mapping[str, ContentSource]) -> Iterator[Problem]:
    """Yield an error for each private source that would become a file that all users can read."""
    for place in _list_contents_without_mode(entries):
        source = sources.get(place.source or "", ContentSource())
        if source.is_private and not source.has_private_key:
            message = f"{place.name} needs a Mode, because other users cannot read its source {place.source!r}"
            hint = "add Mode: '0600' to keep the file private, or '0644' to let all read it"
            yield place.problem(message, hint)


def _list_contents_without_mode(entries: Entries) -> Iterator[Place]:
    """Yield the contents and templates of the files that have neither a `Mode` nor a secret from `{file: PATH}`."""
    for place in list_places(entries):
        if place.cls != "File" or place.attribute not in ("Content", "Template") or place.value is None:
            continue
        values = entries[place.name].get("values", {}) | place.holder
        if values.get("Mode") is None and not has_secret_file(values.get("Variables")):
            yield place
