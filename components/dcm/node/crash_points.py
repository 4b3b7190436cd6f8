"""Named protocol steps, for logging and crash injection.

`COVEY_CRASH_AT=m3` kills the daemon at that step, but only on a node whose addresses are all loopback.
"""

import ipaddress
import logging
import os
import signal

from .lifecycle_events import MOVE_STEPS
from .state import LocalNode

log = logging.getLogger("covey.components.dcm.steps")

STEPS = {
    "d1": "define, member: request received",
    "d2": "define, member: begun in the registry, sending prepare",
    "d3": "define, new node: prepare received",
    "d4": "define, member: the new node has responded",
    "d5": "define, member: reading the registry",
    "d6": "define, member: the registry has responded",
    "d7": "define, member: decided",
    "d8": "define, member: writing the entry",
    "d9": "define, member: transaction finished",
    "d10": "define, member: the entry is written",
    "d11": "define, member: sending commit",
    "d12": "define, new node: committing",
    "d13": "define, member: the new node has committed",
    "d14": "define, member: sending the response",
    "e1": "enrolment, first server: all servers consent, bootstrapping",
    "e2": "enrolment, first server: the cluster is created",
    "e3": "enrolment, applicant: the cluster is recorded, applying",
    "e4": "enrolment, member: the secret is proved",
    "e5": "enrolment, member: removing the registry server of a wiped host",
    "e6": "enrolment, applicant: admitted",
    "e7": "enrolment, listed node: requesting promotion",
    "e8": "enrolment, listed node: it is a registry server",
    "j1": "join: local definition loaded, starting a new boot",
    "j2": "join: identity check passed",
    "j3": "join: starting resource discovery",
    "j4": "join: a controller started discovery",
    "j5": "join: a controller's resources are in the registry",
    "j6": "join: all controllers have reported",
    "j7": "join, another node: configuration change received",
    "j8": "join: the Resource Manager has reported",
    "j9": "join: announcing the node to Liveness",
    "r1": "identity replaced: the pending record is written",
    "r2": "identity replaced: global id updated",
    "r3": "identity replaced: local id updated, record still pending",
    "u1": "undefine, member: request received",
    "u2": "undefine, member: the node is out of the view",
    "u3": "undefine, member: the registry has the tombstone",
    "u4": "undefine, the node: tombstone confirmed",
    "u5": "undefine, the node: its data is erased",
    "u6": "undefine, member: the node has erased its data",
    "c1": "modify, member: request received",
    "c2": "modify, member: validated",
    "c3": "modify, member: committed",
    "c4": "modify, any node: local copy updated",
    "f1": "reload: the file has changed",
    "f2": "reload: DCM settings applied",
    "f3": "reload: broker roles updated",
    "f4": "reload: Resource Manager restarted",
    "f5": "reload: controllers restarted",
    "p1": "shipped plugin: the new version is unpacked",
    "p2": "shipped plugin: the new version is starting",
    "p3": "shipped plugin: the new version has discovered",
    "p4": "shipped plugin: the new version is recorded",
    **{step: f"move: {what}" for step, what in MOVE_STEPS.items()},
}
"""The description of each step."""


def reach_step(step: str, local_node: LocalNode) -> None:
    """Log a step, and kill the daemon if `COVEY_CRASH_AT` names it."""
    log.debug("%s %s", step, STEPS[step])
    if os.environ.get("COVEY_CRASH_AT") != step:
        return
    if all(ipaddress.ip_interface(address).ip.is_loopback for address in local_node.host.addresses()):
        # The lock file holds the daemon's pid. Its children die with it, so the whole node crashes and not only the
        # DCM.
        os.kill(int(local_node.layout.lock.read_text()), signal.SIGKILL)
