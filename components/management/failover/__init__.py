"""Failover: runs each service on exactly one node. An optional component of covey's own.

This module only declares the component, so that importing it is cheap. See `README.md` for the design.
"""

import covey

FINDINGS = {
    "doctor.failover_blocked": "A failover service could not be stopped, so no node starts it. Stop its resources on "
    "that node, then run `covey failover clear NAME`.",
    "doctor.failover_degraded": "A failover service has failed on a node, no other node can take it over, or it was "
    "undefined and may still be active. See `covey failover why NAME`.",
    "doctor.failover_down": "No node is known to run a failover service. See `covey failover why NAME`.",
    "doctor.failover_paused": "A failover service is neither monitored nor moved. Run `covey failover resume NAME`.",
    "doctor.failover_pending_restart": "A failover service runs with settings or controller code that have changed "
    "since it started. They apply at its next start.",
    "doctor.failover_replication": "A replicated service has fewer copies in sync than it should, or one of its "
    "instances has a problem. As an error, it means that commits wait. See `covey failover why NAME`.",
    "doctor.failover_slow_stop": "A failover service took longer to stop than its `stop_timeout`, so in a partition it "
    "would be killed before it has shut down. Raise `stop_timeout`.",
    "doctor.failover_standby": "A node runs no failover services. Run `covey failover unstandby NODE`.",
    "doctor.failover_stopped": "An operator has stopped a failover service. Run `covey failover start NAME`.",
    "doctor.failover_unprotected": "A node of a failover service has no watchdog and no fencing, so the service runs "
    "on two nodes if that one freezes. With `fence: none`, this is reported only if the node cannot kill the service "
    "either, so that a stop that hangs during a partition is enough.",
    "doctor.failover_unsafe": "A resource of a failover service can be active without covey knowing, for example "
    "because systemd starts it at boot, the node's watchdog does not protect it, or a setting of a replicated "
    "resource undermines its guarantees. Or its long `lease` does not protect it on a node with `isolation: inline`.",
    "doctor.fence_device": "A fence device has failed a check from a node that would use it. If the node that it "
    "fences is lost, its services may stay down. See `covey failover fence NODE --test`.",
}


@covey.hookimpl
def covey_component() -> covey.Component:
    """Declare the component."""
    # Every process of failover imports this package, and a keeper does not need this module.
    from covey.components.records.failover import DEVICES, PREFIX, SERVICES, STATES

    needs = ("registry.writes", "resources")
    return covey.Component(
        name="failover",
        summary="Runs each service on one node, and moves it when that node fails.",
        main="covey.components.management.failover.component.service:main",
        offers={"failover": needs, "section.failover": needs, "section.fencing": needs, "doctor.failover": needs},
        data=("dcm", "registry", "resources"),
        options="covey.components.management.failover.component.options:Options",
        stop_timeout=10.0,
        on_demand=PREFIX,
        findings=FINDINGS,
        in_use=(SERVICES, STATES, DEVICES),
        sections=(
            "covey.components.management.failover.component.sections.section:FailoverSection",
            "covey.components.management.failover.component.sections.device_section:FencingSection",
        ),
        manual="../failover.md",
    )
