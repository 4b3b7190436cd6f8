"""The effects of declared changes on what runs: the actions of `on_change`, and units that stop. Pure: no I/O."""

from collections.abc import Collection, Iterator, Mapping, Sequence

from covey.components.interfaces.cluster_file import Effect, NodeChange
from covey.components.management.declared.model.declaration import Declaration

INTERRUPTING_ACTIONS = {"Restart": "restart", "Stop": "stop"}
"""The `Effect.action` of each action that interrupts a resource. That of any other action is `run`."""


def declared_effects(
    before: Mapping[str, Declaration],
    after: Mapping[str, Declaration],
    rows: Sequence[NodeChange],
    removals: Collection[tuple[str, str, str]] = (),
) -> list[Effect]:
    """Return the effects of the nodes' changes, each once. None is certain, since they depend on what runs.

    `rows` say what each node would do to each resource. A `release` row is about a resource that is no longer declared,
    and has effects only if its class, key and node are among the confirmed `removals`. An `unknown` row means that the
    node could not tell, as when it is offline. It may change the resource all the same, so the effects are listed.
    """
    effects: list[Effect] = []
    for row in rows:
        for node in row.nodes:
            if row.action in ("define", "set", "unknown") and row.name in after:
                wanted = after[row.name]
                effects += action_effects(node, wanted)
                was_kept_stopped = row.name in before and _keeps_stopped(before[row.name], node)
                if _keeps_stopped(wanted, node) and not was_kept_stopped:
                    unit = f"{wanted.cls} {wanted.for_node(node).values.get('Name', row.key)}"
                    note = "if it runs, since ShouldRun is false"
                    effects.append(Effect(unit, node, "stop", certain=False, note=note))
            elif row.action == "release" and (row.cls, row.key, node) in removals:
                effects += action_effects(node, before[row.name])  # A removal runs its declaration's `on_change`.
    return sorted(set(effects), key=lambda effect: (effect.service, effect.node, effect.action, effect.note))


def action_effects(node: str, declaration: Declaration) -> Iterator[Effect]:
    """Yield the effects of a declaration's `on_change` on a node."""
    for trigger in declaration.on_change:
        action = INTERRUPTING_ACTIONS.get(trigger.action, "run")
        note = f"{trigger.action} by `on_change`, unless it is meant to be stopped there"
        yield Effect(f"{trigger.cls} {trigger.key}".strip(), node, action, certain=False, note=note)


def _keeps_stopped(declaration: Declaration, node: str) -> bool:
    """Return whether a declaration says that a systemd unit must not run on a node."""
    return declaration.cls == "Service" and declaration.for_node(node).values.get("ShouldRun") is False
