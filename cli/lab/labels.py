"""The labels that `covey lab up --label` gives to new nodes."""

from collections.abc import Iterable
from pathlib import Path

from covey.cli.core.label_arguments import parse_labels
from covey.errors import NoLab, Refused, UsageError

from .layout import Lab, Node


def labels_by_number(directory: Path, nodes: int, arguments: Iterable[str]) -> dict[int, dict[str, str]]:
    """Return the labels in arguments such as `n1,n2:role=web`. Raises UsageError, or Refused for an existing node."""
    lab = Lab(directory, nodes, port=0)
    pairs_by_node: dict[Node, list[str]] = {}
    for argument in arguments:
        names, colon, pairs = argument.partition(":")
        if not colon:
            raise UsageError(f"expected NODES:KEY=VALUE, got {argument!r}", "for example, --label n1,n2:role=web")
        for name in names.split(","):
            try:
                pairs_by_node.setdefault(lab.node(name), []).append(pairs)
            except NoLab as error:
                raise UsageError(error.message, error.hint) from None
    labels = {node.number: parse_labels(pairs) for node, pairs in pairs_by_node.items()}
    for node in pairs_by_node:
        if node.file.exists():
            _require_labels(node, labels[node.number])
    return labels


def _require_labels(node: Node, labels: dict[str, str]) -> None:
    """A node's file is written only once, but the command that wrote it may be repeated."""
    from covey.config.labels import matches
    from covey.config.node import load_node

    if not matches(labels, load_node(node.file).node.labels):
        hint = f"edit `node.labels` in {node.file}, and run `covey --state {node.state} reload`"
        raise Refused(f"{node.name} exists already, with other labels", hint)
