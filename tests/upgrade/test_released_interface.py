"""The previous release's commands, options, signatures, error codes, RPC methods and JSON fields still exist."""

import yaml
from upgrade.interface import breaks, current
from upgrade.releases import FIXTURES, PREVIOUS

REMOVED = {f"{command}: lost --story{value}" for command in ("covey tap", "covey tap read") for value in ("", " VALUE")}
"""What was removed on purpose. The previous release's manual does not teach it, and the changelog lists it."""

PRIVATE_METHODS = {
    "backups": "findings",
    "bus": "link_backlogs subscriptions tap_attach tap_classes tap_detach tap_next tap_state tap_status",
    "dcm": "cluster_drift cluster_history node_boot_log plugin_why settings_status",
    "failover": "dependents findings history predict predict_labels start_outcomes why",
    "groups": "members poll show transcript",
    "registry": "leases system",
    "resources": "actors condition_show condition_test content deadline deadline_local declaration findings "
    "health_alerts_local health_local ls read_local show undecided_local watch watch_local",
}
"""The methods that return users' data, and that the previous release served to every user."""

RESTRICTED = {
    "covey.verb: lost $1 role=0",
    *(
        f"method {service} {name}: lost role LOOK"
        for service, names in PRIVATE_METHODS.items()
        for name in names.split()
    ),
}

SAFER_DEFAULTS = {
    *(f"covey cluster {name}: lost --wait" for name in ("apply", "rollback", "rollout retry")),
    *(f"covey {noun} offline: lost {option}" for noun in ("node", "registry") for option in ("--wait", "--no-wait")),
    *(f"covey registry {name}: lost --hold" for name in ("accept-rollback", "adopt", "restore")),
    *(
        f"covey.{prefix}{change}"
        for prefix in ("", "Sync")
        for change in (
            "Cluster.apply: lost if_reversible=False",
            "Cluster.rollback: lost if_reversible=False",
            "Nodes.offline: lost if_safe=True",
            "Nodes.restart: lost if_safe=False",
        )
    ),
}
"""These options still exist, and only their defaults have changed."""

CONSTRUCTORS = {
    "covey.SyncQueue: requires run_calls",
    *(f"covey.SyncRegistry: {change}" for change in ("lost $1 current", "lost $2 part", "requires session")),
}
"""Only a connection can create these objects, because their arguments are private."""


def test_the_interface_of_the_previous_release_is_kept() -> None:
    released = yaml.load((FIXTURES / PREVIOUS / "interface.yaml").read_bytes(), yaml.CSafeLoader)
    assert len(released) > 500
    assert set(breaks(released, current())) == REMOVED | RESTRICTED | SAFER_DEFAULTS | CONSTRUCTORS


def test_removals_and_new_requirements_are_breaks_but_additions_are_not() -> None:
    released = {"a": ["--count=1", "!$1"], "b": []}
    assert list(breaks(released, {"a": ["--count=1", "--new"], "b": [], "c": ["!$1"]})) == []
    assert list(breaks(released, {"a": ["--count=2", "!$1", "!$2"]})) == [
        "a: lost --count=1",
        "a: requires $2",
        "b: removed",
    ]
