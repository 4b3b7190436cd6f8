"""The key of the hold after a restore, what the hold means, and the keys that a restore deletes."""

HOLD_KEY = "/hold"
"""While this key has a `Hold`, the cluster is *held*. `WAITING` says what that means."""

REMOVALS_KEY = "/declared-removals"
"""The pending removals of declared resources. A restore deletes it, since their keys may name newer resources now."""

VERDICTS_KEY = f"{REMOVALS_KEY}-verdicts"
"""The users' decisions about halted deletions and restorations. A restore deletes it, since they may be outdated.

One prefix covers this key and `REMOVALS_KEY`, because a node's watch has as many prefixes as a request may have.
"""

ROSTERS_KEY = "/failover-rosters"
"""Failover trusts only the rosters that name this key's revision. A restore deletes it, since they may be stale."""

RESET_KEYS = (REMOVALS_KEY, VERDICTS_KEY, ROSTERS_KEY)
"""What is deleted whenever the registry goes back in time."""

WAITING = "declared resources, failover services, jobs and new locks wait for `covey cluster resume`"

HELD = "the cluster is held after a restore, until `covey cluster resume`"
