"""Checks the promise `fate`: a host does what the row of a confirmed plan has said.

The first call about a resource after the plan must be of the planned kind, and without a row there must be none. Once
the host has settled, a planned call must have been made, unless its drift says why not. Later calls are retries and
undos, which other promises judge. So is a plan that overtakes unfinished work, since either may come first.
"""

from support.declared.world import Broken

CALLS = {
    "create": {"define"},
    "create_over_copy": {"define"},
    "restore": {"restore removal"},
    "change": {"set"},
    "delete": {"undefine", "restore original"},  # The original of what covey has created is its absence.
    "restore_original": {"restore original"},
    "leave": set(),
}


class PlannedFates:
    """The outcomes that one host has yet to begin, by class and key."""

    def __init__(self, host):
        self._host = host
        self._outcomes = None
        """None while nothing is expected."""
        self._called = set()

    def expect(self, rows, undefine):
        """Note a plan that was made while the host had nothing to do. `undefine` has the confirmed removals."""
        name = self._host.name
        own = [row for row in rows if name in row.nodes]
        steps = [row for row in own if row.action != "release" or (row.cls, row.key, name) in undefine]
        self._outcomes = {(row.cls, row.key): row.outcome for row in steps if row.outcome != "leave"}
        self._called = set()

    def forget(self):
        self._outcomes = None

    def note_call(self, request, key):
        resource = (request.cls, key)
        if self._outcomes is None or resource in self._called:
            return
        self._called.add(resource)
        outcome = self._outcomes.get(resource, "leave")
        call = f"{request.what} {request.action}".strip()
        if call not in CALLS[outcome]:
            raise Broken("fate", f"the plan has said {outcome} about {resource}, and {self._host.name} calls {call}")

    async def check_settled(self):
        outcomes, self._outcomes = self._outcomes or {}, None
        omitted = {resource: each for resource, each in outcomes.items() if resource not in self._called}
        if omitted and not await self._host.list_drift():
            raise Broken("fate", f"{self._host.name} has no drift, but has omitted {omitted}")
