"""Which releases run beside this one, and the names of the features that nodes announce to each other.

A cluster is upgraded one node at a time. A new setting or format that a node of the previous release would misread gets
a feature, as a constant here, and `require_feature` refuses it until every node announces that name.
"""

import re

OLDEST_PEER_RELEASE = "0.9.0"
"""The previous release. A node does not run beside an older one."""

UPGRADE_HINT = "stop covey on all nodes, upgrade all of them, and then start them again"

FEATURES_OF_0_9 = (
    "actors", "applications", "backups", "controllers", "covey-queue", "covey-queue.2", "covey-queue.offers",
    "descriptions.5", "descriptions.6", "failover.2", "failover.3", "failover.4", "failover.5", "failover.6",
    "failover.7", "failover.8", "failover.shutdown", "groups.forgetting", "labels", "owners", "protect", "quota",
    "resources", "responses.2", "rollouts", "rollouts.2", "rollouts.3", "rollouts.4", "rollouts.5", "rollouts.6",
    "silences", "webhooks",
)  # fmt: skip
"""A node of 0.9.0 refuses most settings unless every other node announces these names."""

PRIVATE_KEY_FILES = "files.private-keys"
"""The node gives a new file with a private key the mode 0600, where 0.9.0 gives it 0644."""

REFERENCES = "resources.references"
"""The node resolves `{resource: NAME, attribute: A}` in a declaration, which 0.9.0 takes for an ordinary mapping."""

NEWEST_FEATURE_OF_0_9 = "covey-queue.offers"
"""A name that no outdated node announces."""


def is_outdated(version: str) -> bool:
    """Return whether a version of covey precedes `OLDEST_PEER_RELEASE`."""
    return _parse_version(version) < _parse_version(OLDEST_PEER_RELEASE)


def _parse_version(version: str) -> list[int]:
    return [int(number) for number in re.findall("[0-9]{1,9}", version)]
