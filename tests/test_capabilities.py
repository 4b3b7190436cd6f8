"""Code for nodes of other releases must say which ones it serves. See `config/capabilities.py`."""

from __future__ import annotations

import re
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest
from covey.components.interfaces.failover import FailoverCapability
from covey.config import capabilities

pytestmark = pytest.mark.xdist_group("capabilities")  # One worker then reads all sources once.

ROOT = Path(__file__).resolve().parent.parent
PACKAGES = ("apps", "bus", "cli", "components", "config", "controllers", "plugins")
TABLES = [table for name, table in vars(capabilities).items() if re.fullmatch(r"\w+Capability", name)]
ROWS = {
    f"{table.__name__}.{name}": row
    for table in (*TABLES, FailoverCapability)
    for name, row in vars(table).items()
    if isinstance(row, capabilities.Capability)
}

RELEASED_FEATURES = {
    "0.3.0": {"cancel", "workers", "quota", "controllers", "resources", "webhooks", "backups"},
    "0.4.0": {"applications", "responses.2", "silences", "rollouts"},
    "0.5.0": {"uncompressed", "rollouts.2"},
    "0.6.0": {"cluster", "labels", "owners", "rollouts.3", "descriptions.5", "actors", "failover.shutdown"},
    "0.7.0": {"groups.forgetting", "covey-queue", "rollouts.4", "descriptions.6"},
    "0.8.0": {"streams", "covey-queue.2", "rollouts.5", "protect"},
}

ROW = re.compile(r"\b\w+Capability\.[A-Z][A-Z0-9_]*")
RELEASE = re.compile(r"\b\d+\.\d+\.\d+\b")
DOCSTRING_OR_COMMENT = re.compile(r'"""(?s:.*?)"""|# .*(?:\n *# .*)*')
OLDER_NODE = re.compile(
    r"\b(?<!any )(older|earlier)[\s#]+(release|node|daemon|broker|client|peer|server|primar|guard|supervisor|DCM)",
    re.IGNORECASE,
)
NO_VERB_HANDLER = re.compile(r"(except |suppress\(|isinstance\().*\bNoVerb\b")
BARE_VALUES = (
    re.compile(r'_feature\(\s*(?:[\w.]+,\s*|feature=)"'),
    re.compile(r'FEATURE = "'),
    re.compile(r'features=\(\s*f?"'),
    re.compile(r'since="failover'),
    re.compile(r"member\S*\.version [<>=!]=? \d"),
    re.compile(r"guard_version [<>=!]=? \d"),
)

NOT_ABOUT_RELEASES = 'isinstance(error, NoVerb) and "@" in service'
"""`covey call` gives a hint about what the user has typed."""

Finder = Callable[[str], Iterator[str]]


@pytest.fixture(scope="module")
def sources() -> dict[Path, str]:
    return {path.relative_to(ROOT): path.read_text() for name in PACKAGES for path in (ROOT / name).rglob("*.py")}


def find_unnamed_handlers(source: str) -> Iterator[str]:
    """Yield each handler of NoVerb that names no row on its own line or an adjacent one."""
    lines = source.splitlines() if "NoVerb" in source else []
    for index, line in enumerate(lines):
        if NO_VERB_HANDLER.search(line) and NOT_ABOUT_RELEASES not in line:
            adjacent = lines[max(index - 1, 0) : index + 2]
            if not any(map(ROW.search, adjacent)):
                yield line.strip()


def find_vague_remarks(source: str) -> Iterator[str]:
    """Yield each comment or docstring about older nodes that names neither a row nor a release."""
    for remark in DOCSTRING_OR_COMMENT.findall(source):
        may_match = "older" in remark.lower() or "earlier" in remark.lower()  # This is much faster than the pattern.
        if may_match and OLDER_NODE.search(remark) and not (ROW.search(remark) or RELEASE.search(remark)):
            yield remark


def find_bare_values(source: str) -> Iterator[str]:
    """Yield each place that writes out a feature's name or a version's number instead of taking it from a row."""
    for pattern in BARE_VALUES:
        yield from pattern.findall(source)


@pytest.mark.parametrize("find", [find_unnamed_handlers, find_vague_remarks, find_bare_values])
def test_code_for_other_releases_names_a_capability(find: Finder, sources: dict[Path, str]) -> None:
    violations = [f"{path}: {text}" for path, source in sources.items() for text in find(source)]
    assert not violations, "\n".join(violations)


@pytest.mark.parametrize(
    ("find", "code"),
    [
        (find_unnamed_handlers, "except (NoService, covey.NoVerb):  # It is old."),
        (find_unnamed_handlers, "with suppress(NoVerb):"),
        (find_vague_remarks, "# This is for an older\n# node."),
        (find_vague_remarks, '"""Earlier releases omit it."""'),
        (find_bare_values, 'await require_feature(self._bus, "quota", subject)'),
        (find_bare_values, "if self.members[node].version < 6:"),
    ],
)
def test_a_violation_is_detected(find: Finder, code: str) -> None:
    assert list(find(code))


def test_the_tables_have_exactly_the_rows_that_the_code_names(sources: dict[Path, str]) -> None:
    lines = (line for source in sources.values() for line in source.splitlines() if "Capability." in line)
    named = {name for line in lines for name in ROW.findall(line)}
    named.add("BusCapability.UNCOMPRESSED")  # Only clients in other languages look for it.
    assert named == set(ROWS)


@pytest.mark.parametrize("release", RELEASED_FEATURES)
def test_released_features_keep_their_names_and_releases(release: str) -> None:
    features = [row for row in ROWS.values() if isinstance(row, capabilities.Feature)]
    assert {row.name for row in features if row.since == release} == RELEASED_FEATURES[release]
