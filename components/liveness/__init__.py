"""Liveness: failure detection and a sequence of membership views that is the same on every node.

This module only declares the component, so that importing it is cheap. See `README.md` for the design.

Each node probes a few others, its *subjects*, and is their *observer*. An observer sends an *alert* about its silent
subjects to the *leader*, which is the node of the registry primary (the Raft leader); its *epoch* is the Raft term. The
leader commits each new member list, a *view*, to the registry log. A *cut* is the set of members that one view removes.
A member is *quorate* while it has recent contact with the leader, directly or through a peer.

`number` is a node number, `cause` a trace id, and `INV-n` refers to the list in `docs/internals/invariants.md`.
"""

from covey.plugins.hookspecs import Component, hookimpl


@hookimpl
def covey_component() -> Component:
    """Declare the component."""
    return Component(
        name="liveness",
        summary="Membership: heartbeats, and views that every node sees in the same order.",
        main="covey.components.liveness.service:main",
        offers={"liveness": ("dcm.local", "registry.reads", "registry.log")},
        data=("dcm", "registry"),
    )
