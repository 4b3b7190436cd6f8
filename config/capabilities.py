"""Which releases run beside this one, and the names of the features that nodes announce to each other.

A cluster is upgraded one node at a time. A new setting or format that a node of the previous release would misread gets
a feature, as a constant here, and `require_feature` refuses it until every node announces that name.
"""

import re

OLDEST_PEER_RELEASE = "0.10.0"
"""The previous release. A node does not run beside an older one."""

UPGRADE_HINT = "stop covey on all nodes, upgrade all of them, and then start them again"

NEWEST_PEER_FEATURE = "resources.references"
"""A name that no outdated node announces."""

PEER_FEATURES = ("files.private-keys", NEWEST_PEER_FEATURE)
"""What a node of 0.10.0 expects its peers to announce. The names of optional features are declared above this layer."""

SCOPED_REQUEST_IDS = "registry.scoped-ids"
"""The node lets a request id count only for its write's keys, where 0.10.0 lets it count for any."""

PACKAGES = "packages"
"""The node runs the packages that the cluster ships, and does not collect their wheels as unused contents."""


def is_outdated(version: str) -> bool:
    """Return whether a version of covey precedes `OLDEST_PEER_RELEASE`."""
    return _parse_version(version) < _parse_version(OLDEST_PEER_RELEASE)


def _parse_version(version: str) -> list[int]:
    return [int(number) for number in re.findall("[0-9]{1,9}", version)]
