"""What the guard knows about each resource of one service, from its probes, starts and stops. Pure: no I/O.

The guard may confirm a stop only if no resource can be active. So a resource in doubt is recorded as *failed*, which
here means "needs a stop". That includes one whose start or stop has begun and has not succeeded yet.
"""

from collections.abc import Collection, Iterable

from covey.components.management.failover.model.steps import Outcome
from covey.components.records.failover import ResourceRef

ABSENT = ("stopped", "missing")
"""What is known about a resource that needs no stop."""


class Inventory:
    """The last known outcome for each resource. One that has not been probed has none."""

    def __init__(self, stopped: Iterable[ResourceRef], *, inherited: bool) -> None:
        self.inherited = inherited
        """Whether a previous guard may have left the service active. A resource that is missing may then still run."""
        self.missing: dict[ResourceRef, str] = {}
        """Why the last probe did not find a resource."""
        self.unreadable: set[ResourceRef] = set()
        """The resources that have never been seen active here, nor stopped, because their probes fail."""
        self._known: dict[ResourceRef, Outcome] = dict.fromkeys(stopped, "stopped")

    # --- queries ----------------------------------------------------------------------------------------------

    def is_running(self, ref: ResourceRef) -> bool:
        return self._known.get(ref) == "running"

    def running(self, resources: Iterable[ResourceRef]) -> list[ResourceRef]:
        """Return those of the resources that are running, in the same order."""
        return [ref for ref in resources if self.is_running(ref)]

    def active(self, resources: Iterable[ResourceRef], *, unprobed: Outcome) -> list[ResourceRef]:
        """Return those of the resources that may be active. `unprobed` is assumed for any without an outcome."""
        return [ref for ref in resources if self._known.get(ref, unprobed) not in ABSENT]

    def absent(self, resources: Iterable[ResourceRef]) -> list[ResourceRef]:
        """Return those of the resources that are known to be stopped or missing.

        They are compared by `identity`, because a changed definition may list the same resource with other actions.
        """
        identities = {ref.identity for ref in self._known if self._is_absent(ref)}
        return [ref for ref in resources if ref.identity in identities]

    def needs_probe(self, ref: ResourceRef) -> bool:
        """Return whether a resource has not been probed yet, or is recorded as missing."""
        return self._known.get(ref, "missing") == "missing"

    @property
    def has_failed_resource(self) -> bool:
        """Whether any resource is in doubt, and so needs a stop."""
        return "failed" in self._known.values()

    def _is_absent(self, ref: ResourceRef) -> bool:
        """Return whether a resource is known to be stopped or missing."""
        return self._known.get(ref) in ABSENT

    # --- changes ----------------------------------------------------------------------------------------------

    def record_probe(self, ref: ResourceRef, outcome: Outcome, problem: str, *, presumed_inactive: bool) -> Outcome:
        """Record the result of a probe, and return the outcome that it counts as.

        `presumed_inactive` means that the caller has no reason to suspect that the resource is active.
        """
        may_be_left_over = self.inherited and not self._is_absent(ref)
        if outcome == "unreadable":
            outcome = self._interpret_unreadable(ref, presumed_inactive)
        elif outcome == "missing" and may_be_left_over:
            outcome = "failed"
        elif outcome == "unknown" and not self.inherited:
            outcome = "stopped"
        if outcome != "failed":
            self.unreadable.discard(ref)
        self._known[ref] = outcome
        self.missing.pop(ref, None)
        if outcome == "missing":
            self.missing[ref] = problem
        return outcome

    def _interpret_unreadable(self, ref: ResourceRef, presumed_inactive: bool) -> Outcome:
        """Return *failed* if the resource may be active, and *missing* if the node is merely unable to run it."""
        if ref in self._known:
            return "missing" if self._is_absent(ref) else "failed"
        if self.inherited:
            return "failed"
        if presumed_inactive:
            return "missing"
        self.unreadable.add(ref)
        return "failed"

    def record_start(self, ref: ResourceRef) -> None:
        """Note that the start of a resource has succeeded."""
        self._known[ref] = "running"

    def record_stop(self, *, except_for: Collection[ResourceRef | None]) -> None:
        """Record each resource that needed a stop ("failed") as stopped, apart from those in `except_for`."""
        for ref, outcome in self._known.items():
            if outcome == "failed" and ref not in except_for:
                self._known[ref] = "stopped"
                self.unreadable.discard(ref)

    def require_stop(self, resources: Iterable[ResourceRef]) -> None:
        """Mark resources as possibly active, so that they need a stop. `record_start` or `record_stop` ends that."""
        self._known |= dict.fromkeys(resources, "failed")

    def require_probe(self, resources: Iterable[ResourceRef]) -> None:
        """Mark the inactive ones of these resources as missing, so that they are probed before their next start."""
        self._known |= {ref: "missing" for ref in resources if self._is_absent(ref)}

    def retain(self, resources: Collection[ResourceRef]) -> None:
        """Forget the outcomes of all other resources."""
        self._known = {ref: outcome for ref, outcome in self._known.items() if ref in resources}
        self.missing = {ref: problem for ref, problem in self.missing.items() if ref in resources}
