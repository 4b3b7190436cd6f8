"""Skipping a section of a cluster file saves building its tree, and does not change the outline."""

from __future__ import annotations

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
