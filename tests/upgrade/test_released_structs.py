"""What any release stored, and what the previous one sent, is encoded in the same way, whatever it is called now."""

import re
from collections.abc import Iterable
from functools import cache
from typing import Literal

import msgspec
import pytest
import yaml
from upgrade.interface import breaks
from upgrade.releases import FIXTURES, PREVIOUS, V0_2, since
from upgrade.structs import features, package_of, structs_in

MESSAGES = re.compile(
    r"""
    bus\.(counters|peers|rpc|streams|transport|capture\.tap|server\..*(locator|json_gateway))\.
    | bus\.messages\.(Hello|Welcome|Subscribed?|Resolve|WorkerOptions)$
    | components\.(dcm|dcm\.enrolment|resources|alerts)\.messages\.
    | components\.groups\.messages\.(Heartbeat|Beat)$
    | components\.(dcm\.network\.trial\.|interfaces\.queue\.QueueStats$)
    | .*\.(peer_messages|peer_transport|worker_messages|relocation|controller_settings|dry_run|node_report)\.
    """,
    re.VERBOSE,
)
"""Matches the released names of structs that are only sent. Any other struct is taken to be stored."""


ALWAYS_SENT: dict[str, set[str]] = {}
"""Fields of messages that the previous release declares as optional but always sends, so that they can be required."""

NEVER_NEEDED = {
    "components.registry.raft.peer_messages.AppendEntries": {"upgraded"},
    "components.registry.raft.peer_messages.AppendEntriesResponse": {"format"},
    "components.registry.raft.peer_messages.RebuildRequest": {"format"},
    "components.groups.messages.Heartbeat": {"forgets"},
}
"""Optional fields of messages that the previous release sets only for nodes older than itself."""

UNSENT = re.compile(r".*queue\.records\.Submission$")
"""A message that no cluster sends once an upgraded node has raised the format of its queues."""


def read_structs(release: str) -> dict[str, list[str]]:
    """Return the features of each struct of a release that this checkout can meet."""
    recorded = yaml.load((FIXTURES / release / "structs.yaml").read_bytes(), yaml.CSafeLoader)
    recorded = {name: found for name, found in recorded.items() if not UNSENT.match(name)}
    if release != PREVIOUS:
        return {name: found for name, found in recorded.items() if not MESSAGES.match(name)}
    assert all(map(MESSAGES.match, ALWAYS_SENT | NEVER_NEEDED)), "a stored struct must stay as it is"
    for name, fields in ALWAYS_SENT.items():
        recorded[name] += [f"!{field}" for field in fields]
    for name, fields in NEVER_NEEDED.items():
        recorded[name] = [feature for feature in recorded[name] if feature.split()[0] not in fields]
    return recorded


RELEASED = {release: read_structs(release) for release in since(V0_2)}
PACKAGES = sorted({(release, package_of(name)) for release, structs in RELEASED.items() for name in structs})

SHARED_PACKAGES = ("components.interfaces", "components.records")
"""Where a component's struct may have moved to."""

MOVED = {
    "components.sections": ("components.liveness",),
    "components.dcm": (
        "components.management.cluster_file",
        "components.management.diagnostics",
        "components.daemon",
        "components.sections",
    ),
    "components.resources": ("components.management.alerts", "components.management.declared"),
    "components.interfaces": ("components.queue",),
    "plugins": ("components.queue",),
}
"""The other packages that have structs of a released package."""

MANAGEMENT = ("alerts", "backups", "cluster_file", "declared", "diagnostics", "failover")

RENAMED = {f"components.{name}": (f"components.management.{name}", *SHARED_PACKAGES) for name in MANAGEMENT}
"""The successors of the released packages that no longer exist."""

CONVERTED = {
    "plugins.builtin.queue.records.Record": {"is_new bool", "is_new defaults to False"},  # It was never stored.
    "components.dcm.history.versions.Summary": {"changes dict", "changes str"},
    "components.resources.declared.record.Record": {"phase = held"},
    "components.declared.node.record.Record": {"has_outdated_copy bool", "has_outdated_copy defaults to False"},
}
"""Maps with fixed keys that have become structs, and values that are migrated. Other tests open stored ones."""


@cache
def current_structs(package: str) -> dict[type[msgspec.Struct], set[str]]:
    """Return the features of each struct of a package. Every release is compared with the same ones."""
    return {struct: features(struct) for struct in structs_in(package)}


def differences(released: Iterable[str], struct: type[msgspec.Struct]) -> list[str]:
    return list(breaks({struct.__name__: released}, {struct.__name__: features(struct)}))


@pytest.mark.parametrize(("release", "package"), PACKAGES)
def test_each_released_struct_has_a_successor_with_the_same_encoding(release: str, package: str) -> None:
    """A successor stands for one released struct only, so a struct of the same shape cannot hide a change."""
    homes = (package, *SHARED_PACKAGES) if package.startswith("components.") else (package,)
    homes = RENAMED.get(package, homes) + MOVED.get(package, ())
    unmatched = {struct: found for home in homes for struct, found in current_structs(home).items()}
    released = {
        name: set(recorded) - CONVERTED.get(name, set())
        for name, recorded in RELEASED[release].items()
        if package_of(name) == package
    }
    problems = {}
    for name, recorded in sorted(released.items(), key=lambda item: -len(item[1])):

        def distance(struct: type[msgspec.Struct], recorded: set[str] = recorded) -> tuple[int, int]:
            return len(list(breaks({"": recorded}, {"": unmatched[struct]}))), len(unmatched[struct] - recorded)

        identical = [struct for struct, found in unmatched.items() if found == recorded]
        closest = identical[0] if identical else min(unmatched, key=distance)
        if changes := differences(recorded, closest):
            problems[name] = changes
        else:
            del unmatched[closest]
    assert problems == {}


class Vote(msgspec.Struct, tag=True, omit_defaults=True):
    epoch: int
    state: Literal["sound", "damaged"] = "sound"


def test_python_names_and_optional_fields_may_change() -> None:
    class RequestVote(msgspec.Struct, tag="Vote", omit_defaults=True):
        term: int = msgspec.field(name="epoch")
        state: Literal["sound", "damaged", "empty"] = "sound"
        priority: int = 0

    assert differences(features(Vote), RequestVote) == []


def test_changed_tags_names_values_and_defaults_are_reported() -> None:
    class RequestVote(msgspec.Struct, tag=True, omit_defaults=True):
        term: int
        state: Literal["intact", "damaged"] = "intact"

    assert differences(features(Vote), RequestVote) == [
        "RequestVote: lost epoch int",
        "RequestVote: lost state = sound",
        "RequestVote: lost state defaults to 'sound'",
        "RequestVote: lost tag type = Vote",
        "RequestVote: requires term",
    ]


def test_reordered_fields_of_an_array_are_reported() -> None:
    class Before(msgspec.Struct, array_like=True):
        index: int
        digest: bytes

    class After(msgspec.Struct, array_like=True):
        digest: bytes
        index: int

    assert differences(features(Before), After) == ["After: lost $1 int", "After: lost $2 bytes"]
