"""What one controller may do with its cluster-scoped classes on this node. Pure: no I/O."""

from collections.abc import Collection

from covey.components.resources.messages import Term


class ClusterRole:
    """Each cluster-scoped class is either in the present term, or on `standby`."""

    def __init__(self) -> None:
        self.term: Term | None = None
        self.classes: frozenset[str] = frozenset()
        self.standby: frozenset[str] = frozenset()
        self.unlisted: frozenset[str] = frozenset()
        """The classes that no discovery of the present term has listed. They include those on standby."""
        self.ignored: frozenset[str] = frozenset()
        """The classes that were on standby at some time during the last discovery, which so says nothing about them."""

    def set_classes(self, classes: Collection[str]) -> None:
        """Replace the cluster-scoped classes, which ends the term."""
        self.classes = frozenset(classes)
        self.end_term()

    def begin_term(self, term: Term) -> None:
        self.term = term
        self.standby = self.classes - term.classes

    def end_term(self) -> None:
        self.term = None
        self.standby = self.unlisted = self.ignored = self.classes

    def begin_discovery(self) -> None:
        self.ignored = self.standby

    def end_discovery(self, failed: Collection[str]) -> None:
        """Note a discovery, which has `failed` for some classes as a whole."""
        self.unlisted = self.ignored | self.unlisted.intersection(failed)
