"""Clusters in which only the node under test pays for a process per component."""

from covey.testing import Node


def isolate_components(node: Node) -> None:
    """Give each component of an inline node its own process, from the node's next start."""
    text = node.file.read_text()
    assert "isolation: inline" in text
    node.file.write_text(text.replace("isolation: inline", "isolation: process"))
