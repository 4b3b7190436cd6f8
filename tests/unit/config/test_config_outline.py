"""Skipping a section of a cluster file saves building its tree, and does not change the outline."""

import pytest
from covey.config.cluster_file import read_outline

SECTIONS = ("resources", "conditions", "failover")


@pytest.mark.parametrize(
    "text",
    [
        "covey: 1\nresources:\n  a: {nodes: [n1], values: {conditions: {}}}\nfailover: {}\n",
        "covey: 1\nresources:\n  a: &shared {conditions: {}}\nfailover: *shared\n",
        "covey: 1\nresources: &all {conditions: {}}\n<<: *all\n",
        "covey: 1\nresources: {a: {b: 1}}\nresources: {}\n",
        "covey: 1\nresources: {a: {b: 1}\nfailover: {}\n",
        "covey: 2\nresources: {a: 1, a: 2}\nunknown: {}\n",
        "covey: 1\nresources: {a: " + "[" * 100 + "]" * 100 + "}\n",
        "covey: 1\nresources: [a]\n",
        "covey: 1\nresources:\n  a:\u00a01\n  b: 2\n",
    ],
)
def test_the_outline_is_the_same_with_a_skipped_section(text: str) -> None:
    assert read_outline(text, "c.yaml", SECTIONS, skip="resources") == read_outline(text, "c.yaml", SECTIONS)


@pytest.mark.parametrize("value", ["", "''", "7", "[web]", "web team", "{name: web}"])
def test_an_owner_that_is_no_name_is_an_error(value: str) -> None:
    (finding,) = read_outline(f"covey: 1\nowner: {value}\n", "c.yaml", SECTIONS).findings
    assert (finding.severity, finding.line) == ("error", 2)


def test_a_mapping_under_owner_is_the_section_of_a_plugin() -> None:
    assert read_outline("covey: 1\nowner: {a: {}}\n", "c.yaml", ["owner"]) == (["owner"], [], None)
    assert read_outline("covey: 1\nowner: web\n", "c.yaml", ["owner"]) == ([], [], "web")
