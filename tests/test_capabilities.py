"""The source serves no running node that is older than the previous release. See `config/capabilities.py`."""

import re
from pathlib import Path

import pytest
from covey.config.capabilities import NEWEST_PEER_FEATURE, PEER_FEATURES, is_outdated

ROOT = Path(__file__).resolve().parent.parent
PACKAGES = ("apps", "bus", "cli", "components", "config", "controllers", "plugins")

REMARK = re.compile(r'"""(?s:.*?)"""|# .*(?:\n *# .*)*')
RELEASE = re.compile(r"(?<![\w.\"])0\.\d+\.0\b")
ABOUT_STORED_DATA = re.compile(r"\b(stor|record|wr[io]t|journal|snapshot|format|key)", re.IGNORECASE)


def find_remarks_on_outdated_nodes(source: str) -> list[str]:
    """Return each comment or docstring that names an outdated release, unless it is about what that has stored."""
    remarks = REMARK.findall(source) if RELEASE.search(source) else []
    naming = [remark for remark in remarks if any(map(is_outdated, RELEASE.findall(remark)))]
    return [remark for remark in naming if not ABOUT_STORED_DATA.search(remark)]


def test_outdated_releases_are_named_only_for_their_stored_data() -> None:
    paths = [path for name in PACKAGES for path in (ROOT / name).rglob("*.py")]
    violations = [f"{path}: {remark}" for path in paths for remark in find_remarks_on_outdated_nodes(path.read_text())]
    assert not violations, "\n".join(violations)


@pytest.mark.parametrize(
    ("code", "is_violation"),
    [
        ("except NoVerb:  # The node runs 0.9.0.", True),
        ('"""Nodes up to\n    0.4.0 omit it."""', True),
        ("except NoVerb:  # The node runs 0.10.0.", False),
        ("# Releases before 0.4.0 stored no time.", False),
    ],
)
def test_a_remark_on_an_outdated_node_is_detected(code: str, is_violation: bool) -> None:
    assert bool(find_remarks_on_outdated_nodes(code)) == is_violation


@pytest.mark.parametrize(
    ("version", "expected"), [("0.1.0", True), ("0.9.0", True), ("", True), ("0.10.0", False), ("0.11.0", False)]
)
def test_versions_are_compared_by_their_numbers(version: str, expected: bool) -> None:
    assert is_outdated(version) == expected


def test_a_node_announces_the_feature_by_which_others_recognise_it() -> None:
    assert NEWEST_PEER_FEATURE in PEER_FEATURES
