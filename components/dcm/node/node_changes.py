"""Versions of the node table, so that a component fetches only the nodes that changed. Pure: no I/O."""

from collections.abc import Mapping

from covey.components.dcm.definitions import NodeDefinition


class NodeChanges:
    """Remembers the version in which each node last changed. `run` must differ for each start of the DCM."""

    def __init__(self, run: str) -> None:
        self._run = run
        self._nodes: Mapping[int, NodeDefinition] = {}
        self._changed_in: dict[int, int] = {}
        self._count = 0
        self._removed_in = 0

    @property
    def version(self) -> str:
        """The name of the current table."""
        return f"{self._run}/{self._count}"

    def update(self, nodes: Mapping[int, NodeDefinition]) -> None:
        """Replace the table, and start a new version if it differs."""
        if nodes == self._nodes:
            return
        self._count += 1
        if self._nodes.keys() - nodes.keys():
            self._removed_in = self._count
        self._changed_in = {
            number: self._changed_in[number] if self._nodes.get(number) == node else self._count
            for number, node in nodes.items()
        }
        self._nodes = nodes

    def since(self, version: str) -> list[int] | None:
        """Return the nodes added or changed after a version; None if it is unknown or a node was removed since."""
        run, _, count = version.partition("/")
        # The version comes from the caller, and `int` raises for a very long number. A list of changed nodes cannot
        # express a removal.
        if run != self._run or not count.isdecimal() or len(count) > 20 or int(count) < self._removed_in:
            return None
        return [number for number, changed in self._changed_in.items() if changed > int(count)]
