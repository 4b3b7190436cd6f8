"""Group Services: named process groups whose members see membership changes and messages in the same order.

This module only declares the component, so that importing it is cheap. See `README.md` for the design.

The *coordinator* runs on the node of the registry primary (the Raft leader, whose term is the *epoch*). It turns the
nodes' proposals into decisions and commits them to the registry log; `messages.py` defines these terms. A *fast
message* is ordered by the coordinator but not logged, so a new coordinator may lack some. The *flush* is its recovery
of those messages from all nodes (`fast_sequencer.py`); it has nothing to do with disks or buffers. Groups are *frozen*
on a node that has lost quorum or contact with the coordinator.

`cause` is a trace id, and `INV-n` refers to the list in `docs/internals/invariants.md`.
"""

from covey.plugins.hookspecs import Component, hookimpl


@hookimpl
def covey_component() -> Component:
    """Declare the component."""
    return Component(
        name="groups",
        summary="Process groups with totally ordered membership changes and messages.",
        main="covey.components.groups.service:main",
        offers={"groups": ("liveness", "registry.reads", "registry.log")},
        data=("dcm", "registry"),
    )
