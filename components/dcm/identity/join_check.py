"""The join identity check: decides whether this host may join as the node on its disk. Pure: no I/O.

`check_identity` compares the host's original id with the local copy and the registry's global copy, and detects clones.
An inconclusive check has no scenario and never erases anything.
"""

from typing import Literal

import msgspec
from covey.components.dcm.definitions import NodeDefinition, Replacement
from covey.components.interfaces.nodes import Verdict, VerdictAction


class StoredIdentity(msgspec.Struct, frozen=True):
    """A stored id with its cluster, node number and definition."""

    cluster_id: str
    number: int
    definition_id: str
    id: str


class CloneEvidence(msgspec.Struct, frozen=True):
    """Signs of a clone: the endpoint at which this node is already online, and the other node that has its id."""

    online_at: str | None = None
    id_owner: str | None = None


NO_CLONE_EVIDENCE = CloneEvidence()

DEFINED_SCENARIOS = (1, 3)
"""The scenarios in which the cluster still has the node's definition: with the host's id, or with its earlier one."""

# Maps (original = local, local = global) to the scenario, the action and the reason.
SCENARIOS: dict[tuple[bool, bool], tuple[Literal[1, 2, 3, 4], VerdictAction, str]] = {
    (True, True): (1, "join", "all three ids agree: the node joins"),
    (True, False): (
        2,
        "erase",
        "the node was undefined or replaced while it was away: its local definition is removed",
    ),
    (False, True): (
        3,
        "replace",
        "its identity hardware was replaced: the local and global ids are updated, then it joins",
    ),
    (False, False): (
        4,
        "erase",
        "it was undefined while away and its identity changed: its local definition is removed",
    ),
}

SUPERSEDED_REASON = (
    "this node has joined with another id since this disk was written: a copy of the disk has taken its place, or "
    "the disk was restored from an image"
)

DEFINE_HINT = "`covey node prepare` here, then `covey node define ADDRESS --token TOKEN` on a member"

REMEDIES = {
    "dcm.not_defined": f"to join a cluster, or rejoin after a reinstall: {DEFINE_HINT}",
    "dcm.stranded": "to add it again, run `covey node offline --wait` and `covey node forget CLUSTER` here. It then "
    f"enrols by itself if it has the cluster's secret; otherwise run {DEFINE_HINT}",
    "identity.unreadable": "fix the source that `identity:` names in its YAML, then run `covey node online`",
    "identity.clone": "if this is the right host, stop the other or swap the disks back, then run "
    "`covey node online`; to make it a separate node, start it with an empty state directory, a new "
    f"key and a new id: {DEFINE_HINT}",
    "registry.wrong_cluster": "if its cluster was undefined: `covey node offline`, `covey node forget CLUSTER`, "
    f"{DEFINE_HINT}; else `covey node move --to CLUSTER` on that server's node",
}
"""Remedies by error code."""


def remedy_for(verdict: Verdict) -> str | None:
    """Return the remedy for a result, or None if no action is needed."""
    if verdict.action in ("join", "replace"):
        return None
    if verdict.action == "erase":
        return f"to add it again: {DEFINE_HINT}"
    return REMEDIES.get(verdict.code, "run `covey doctor` to see what it is waiting for")


def stored_identity(cluster_id: str, node: NodeDefinition | None) -> StoredIdentity | None:
    """Return the compared fields of a definition, if there is one."""
    return None if node is None else StoredIdentity(cluster_id, node.number, node.definition_id, node.id)


def check_identity(
    original: str | None,
    local: StoredIdentity | None,
    global_: StoredIdentity | None,
    *,
    global_known: bool = True,
    failure: str = "",
    code: str = "",
    replacement: Replacement | None = None,
    evidence: CloneEvidence = NO_CLONE_EVIDENCE,
) -> Verdict:
    """Compare the three ids and return the action to take.

    `global_=None` means that a linearizable read found no such node. `global_known=False` means that the read
    failed with `failure` and `code`. `replacement` is the record of an unfinished id change.
    """

    def verdict(scenario: Literal[1, 2, 3, 4] | None, action: VerdictAction, reason: str, code: str = "") -> Verdict:
        local_id, global_id = local.id if local else None, global_.id if global_ else None
        return Verdict(original, local_id, global_id, scenario, action, reason, code)

    if local is None:
        advice = "; the cluster lists its id: define it again" if evidence.id_owner else ""
        return verdict(None, "wait", f"this node has no local definition of the cluster{advice}", "dcm.not_defined")
    if original is None:
        return verdict(None, "wait", failure or "the original id cannot be read", "identity.unreadable")
    if not global_known:
        return verdict(None, "wait", failure or "the global configuration cannot be read", code)
    scenario: Literal[1, 2, 3, 4]
    action: VerdictAction
    if global_ is not None and global_.id != local.id and msgspec.structs.replace(local, id=global_.id) == global_:
        # The definition still exists under another id. It was not undefined, so this is never scenario 2 or 4.
        # An id that is neither this host's nor in its pending record was written by another host.
        if global_.id not in (original, *((replacement.old, replacement.new) if replacement else ())):
            return verdict(None, "refuse", SUPERSEDED_REASON, "identity.clone")
        scenario, action, reason = 3, "replace", "completing an interrupted identity replacement"
    else:
        scenario, action, reason = SCENARIOS[(original == local.id, local == global_)]
    # Only a host that would join can clash with a clone. An undefined one erases its data either way.
    if scenario in DEFINED_SCENARIOS and evidence.online_at:
        reason = f"this node is already online at {evidence.online_at}: one of the two hosts is a clone"
        return verdict(None, "refuse", reason, "identity.clone")
    if scenario == 3 and evidence.id_owner:
        return verdict(None, "refuse", id_taken_reason(evidence.id_owner), "identity.clone")
    return verdict(scenario, action, reason)


def id_taken_reason(owner: str) -> str:
    """Return the rejection reason for a host that has another node's id."""
    return f"this host has the id of {owner} but another node's disk: disks were exchanged, or a host is a clone"
