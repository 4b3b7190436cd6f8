"""Comparing the nodes' reports for `covey cluster drift`."""

from typing import Any

import pytest
from covey.components.dcm.plugins.installed_code import PackageCode
from covey.components.management.cluster_file.drift.comparison import (
    DriftReport,
    compare_reports,
    compare_runtimes,
    compare_servers,
)
from msgspec.structs import replace

USUAL = DriftReport("1.0", 1.0, {"notes": "2.0"}, frozenset({b"a"}))


@pytest.mark.parametrize(
    ("fields", "expected"),
    [
        ({}, None),
        ({"secrets": frozenset()}, None),
        ({"version": "0.9"}, ("version", "covey is 0.9, but 1.0 on n2, n3")),
        ({"liveness_interval": 0.5}, ("liveness", "liveness.interval is 500ms, but 1s on n2, n3")),
        ({"plugins": {"notes": "2.1"}}, ("plugin", "the plugin notes is 2.1, but 2.0 on n2, n3")),
        ({"plugins": {}}, ("missing_plugin", "the plugin notes is not installed, but is on n2, n3")),
        ({"secrets": frozenset({b"b"})}, ("secret", "no secret in common")),
        ({"secrets": frozenset({b"a", b"b"})}, ("secret", "a rotation is not finished")),
    ],
)
def test_the_node_that_deviates_from_most_is_reported(fields: dict[str, Any], expected: tuple[str, str] | None) -> None:
    found = list(compare_reports({1: replace(USUAL, **fields), 2: USUAL, 3: USUAL}, {1: "n1", 2: "n2", 3: "n3"}))
    assert [(number, each.kind) for number, each in found] == ([(1, expected[0])] if expected else [])
    assert not expected or found[0][1].message.endswith(expected[1])


@pytest.mark.parametrize(
    ("library", "expected"),
    [
        (PackageCode("1", "x86", "a"), None),
        (PackageCode("1", "arm", "b"), None),
        (None, None),  # A node of 0.10.0 has no digests.
        (PackageCode("1", "x86", "b"), "the plugin notes runs other code than on n2, n3: the files of lxml differ"),
        (PackageCode("2", "x86", "b"), "the library lxml of the plugin notes is 2, but 1 on n2, n3"),
        (PackageCode(), "the library lxml of the plugin notes is missing, but 1 on n2, n3"),
    ],
)
def test_other_code_is_drift_unless_the_platform_explains_it(library: PackageCode | None, expected: str | None) -> None:
    usual = replace(USUAL, code={"notes": {"lxml": PackageCode("1", "x86", "a")}})
    first = replace(USUAL, code={"notes": {"lxml": library}} if library else {})
    found = list(compare_reports({1: first, 2: usual, 3: usual}, {1: "n1", 2: "n2", 3: "n3"}))
    assert [(number, each.message.startswith(expected or "")) for number, each in found] == [(1, True)] * bool(expected)


def test_a_node_that_runs_a_shipped_version_does_not_lack_the_plugin() -> None:
    shipped = replace(USUAL, plugins={}, shipped=frozenset({"notes"}))
    assert not list(compare_reports({1: shipped, 2: USUAL}, {1: "n1", 2: "n2"}))


@pytest.mark.parametrize(
    ("entries", "expected"),
    [
        ({"b": 2, "a": 1}, []),
        ({"a": 1}, [("differs", "lacks the registry server db2")]),
        ({"a": 1, "b": 2, "c": 3, "d": 0}, [("differs", "c, which is not"), ("differs", "d, which is not")]),
        ({"a": 1, "b": None}, [("unknown", "b, which could not be resolved")]),
        ({"b": None}, [("unknown", "could not be resolved"), ("differs", "lacks")]),
    ],
)
def test_the_server_list_is_compared_with_the_registry_servers(
    entries: dict[str, int | None], expected: list[tuple[str, str]]
) -> None:
    found = list(compare_servers(entries, {1: "db1", 2: "db2"}))
    assert [each.state for each in found] == [state for state, _ in expected]
    assert all(text in each.message for each, (_, text) in zip(found, expected, strict=True))


def test_no_hint_replaces_the_server_list_while_servers_are_still_joining() -> None:
    joining, unlisted = compare_servers({"db1": 1, "db3": 3}, {1: "db1", 2: "db2"})
    assert joining.hint.startswith("a listed host normally becomes one by itself")
    assert unlisted.hint.startswith("add db2 to cluster.servers")


def test_a_package_that_was_installed_after_the_start_is_reported() -> None:
    assert not list(compare_runtimes("0.3.0-1.aaaa", "0.3.0-1.aaaa"))
    (upgraded,) = compare_runtimes("0.3.0-1.aaaa", "0.3.0-2.bbbb")
    assert "runs the package 0.3.0-1, but 0.3.0-2 has been installed" in upgraded.message
    (reinstalled,) = compare_runtimes("0.3.0-1.aaaa", "0.3.0-1.bbbb")
    assert "installed again" in reinstalled.message and "covey node restart" in reinstalled.hint
