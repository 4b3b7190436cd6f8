"""What each release has added that other nodes must allow for, in one table per component.

A cluster is upgraded one node at a time, so code often needs a second path for a node that lacks something. Each such
*capability* has a row here, and that code names the row. To find the code that serves a release, search for the rows of
the releases after it. A difference that needs no name, such as a field that is ignored, has its release in a comment.

Failover is a plugin, and has its table in `components/interfaces/failover.py`.
"""

from __future__ import annotations

from dataclasses import dataclass


@dataclass(frozen=True)
class Capability:
    """Something that nodes can do from a certain release on.

    Nodes do not announce a plain capability. One that lacks it rejects a method with NoVerb, rejects an argument with
    BadArguments, or omits a field. The code that handles this names the row in a comment.
    """

    since: str
    """The first release that has it. This is for the reader: code never compares releases."""


@dataclass(frozen=True)
class Feature(Capability):
    """A capability that a node announces by its name."""

    name: str


@dataclass(frozen=True)
class Version(Capability):
    """A capability of every node that announces at least this number for a protocol or a format."""

    number: int


def list_features(table: type) -> tuple[str, ...]:
    """Return the names that a component announces: those of the features in its table."""
    return tuple(row.name for row in vars(table).values() if isinstance(row, Feature))


class BusCapability:
    """The broker and its clients. A broker announces its features to each client in the `Welcome`."""

    CANCEL = Feature("0.3.0", "cancel")
    """A caller can cancel its request, with the control message `cancel` or the method `bus.cancel`."""
    WORKERS = Feature("0.3.0", "workers")
    """A bus service can be balanced across nodes, and the broker reports its pools of workers."""
    UNCOMPRESSED = Feature("0.5.0", "uncompressed")
    """A client can ask for bodies without compression."""
    BINDING = Feature("0.6.0", "cluster")
    """A client can bind its connection to one cluster."""
    STREAMS = Feature("0.8.0", "streams")
    """The broker passes on the start of a stream, and routes its pulls to the client that provides it."""

    READ_ONLY = Capability("0.2.0")
    """A client can ask for the read-only role."""
    SYNC = Capability("0.2.0")
    """The broker answers the control message `sync`, and gives each client a channel on the feed socket."""
    TAP_BUFFER = Capability("0.2.0")
    """`tap_attach` takes `buffer`."""
    ECHO = Capability("0.3.0")
    """The method `echo`."""
    LATENCY_SIDES = Capability("0.3.0")
    """`latencies` takes `side`."""
    GRANTS = Capability("0.4.0")
    """The method `grant_of`, which tells what an application may do."""
    INVITATIONS = Capability("0.4.0")
    """A broker that has declined a balanced request tells the caller's broker when a worker is free."""
    TALLIES = Capability("0.4.0")
    """A subscription is confirmed with a `Tally`, from which the subscriber counts the events that it misses."""
    TAP_STATUS = Capability("0.5.0")
    """The method `tap_status`."""
    PACING = Capability("0.6.0")
    """A link between nodes paces what it sends. The methods `links` and `link_backlogs` report on its queue."""
    HEADERS = Capability("0.7.0")
    """Messages carry headers, and a tap can select an OpenTelemetry trace by them."""
    PAYLOAD_TOPICS = Capability("0.8.0")
    """`tap_attach` takes `payload_topics`."""
    CLOCK = Capability("0.9.0")
    """The method `clock`."""


class RegistryCapability:
    """The registry."""

    QUOTA = Feature("0.3.0", "quota")
    """The primary enforces a quota, and the status has the size and the quota."""
    LEASES = Version("0.2.0", 2)
    """Leases and locks, with this format of the log and the method `newest_format`."""

    ENGINES = Capability("0.2.0")
    """The etcd engine, the method `engines`, and `engine` in the status."""
    STALE_BACKUPS = Capability("0.3.0")
    """`backup` takes `consistency`."""
    ROLLBACK_HOLD = Capability("0.4.0")
    """`accept_rollback` takes `hold`."""
    RELUCTANCE = Capability("0.9.0")
    """The methods `avoid_leadership` and `avoids_leadership`."""


class GroupsCapability:
    """Groups."""

    FORGETTING = Feature("0.7.0", "groups.forgetting")
    """Empty groups are forgotten, and a group that reuses a name counts its versions from a floor."""


class DcmCapability:
    """The DCM, with the cluster file and the diagnostics that it serves."""

    CONTROLLERS = Feature("0.3.0", "controllers")
    """The section `controllers` of the cluster file."""
    APPLICATIONS = Feature("0.4.0", "applications")
    """The section `applications` of the cluster file."""
    LABELS = Feature("0.6.0", "labels")
    """The node keeps the labels in definitions, and understands selectors."""
    OWNERS = Feature("0.6.0", "owners")
    """Entries of the settings have owners, and the methods take `owner` and `take_over`."""
    QUEUES = Feature("0.7.0", "covey-queue")
    """Job queues. The DCM announces them, so that a node without that plugin does not seem to need an upgrade."""
    QUEUE_FORMAT_2 = Feature("0.8.0", "covey-queue.2")
    """Format 2 of stored jobs. The queue's methods also take `only_new`, `defaults` and `newest_first`."""
    QUEUE_OFFERS = Feature("0.9.0", "covey-queue.offers")
    """A dispatcher recognises the offers that an earlier one has stored. `wait_ready` takes `worker`."""

    DEFINE_IF_ABSENT = Capability("0.2.0")
    """`cluster_define` takes `if_absent`."""
    FORCED_PLUGIN_CHANGES = Capability("0.2.0")
    """The methods that reload, restart, block and unblock plugins take `force`."""
    LOCATE = Capability("0.2.0")
    """The method `locate`, by which a node tells another its new addresses."""
    WAKE = Capability("0.2.0")
    """The method `component_wake`."""
    DRIFT = Capability("0.3.0")
    """The method `drift_report`."""
    ENROLLING = Capability("0.3.0")
    """The status has the field `enrolling`."""
    FEATURES = Capability("0.3.0")
    """The methods `features` and `version`."""
    HISTORY = Capability("0.3.0")
    """The node records each change of the settings as a version."""
    ROUTE_TRIALS = Capability("0.3.0")
    """The method `network_try`."""
    STOP_EXTENSIONS = Capability("0.3.0")
    """The method `stop_extensions`."""
    SUPPORT_REPORT = Capability("0.3.0")
    """The method `support_report`."""
    CONDITIONAL_APPLY = Capability("0.4.0")
    """An apply takes `if_version`, `ask`, `confirmed` and `undefine`."""
    CONTRIBUTIONS = Capability("0.4.0")
    """The method `contributions`."""
    FORCED_NODE_CHANGES = Capability("0.4.0")
    """`node_modify` takes `force`."""
    READINESS = Capability("0.4.0")
    """The method `readiness`."""
    VERSION_DUMPS = Capability("0.4.0")
    """`cluster_dump` takes `version`."""
    BRIEF_HEALTH = Capability("0.5.0")
    """The method `health_brief`."""
    HAZARDS = Capability("0.5.0")
    """An apply can `ask` about a hazard."""
    UNFINISHED = Capability("0.5.0")
    """The result of an apply has the field `unfinished`."""
    ERASE = Capability("0.6.0")
    """The method `cluster_erase`, which deletes a cluster that has no quorum."""
    NODE_USES = Capability("0.6.0")
    """The method `node_uses`."""
    OTHER_CLUSTER = Capability("0.6.0")
    """The method `node_other_cluster`."""
    REJOINING = Capability("0.7.0")
    """The method `is_rejoining`."""
    RESTART = Capability("0.7.0")
    """The daemon restarts on request, and has the methods `restart_check` and `daemon_id`."""
    HOST_CLAIMS = Capability("0.8.0")
    """`verdict` takes `claim`, and a member records the stranded hosts that call it."""
    IF_REVERSIBLE = Capability("0.9.0")
    """An apply, a rollback and a resume take `if_reversible`."""
    HALTED_STEPS = Capability("0.9.0")
    """The method `cluster_halted_steps`. An apply takes `attempts`."""


class ResourcesCapability:
    """The Resource Manager, with the alerts and the declared resources that it serves."""

    DECLARATIONS = Feature("0.3.0", "resources")
    """The section `resources` of the cluster file."""
    WEBHOOKS = Feature("0.3.0", "webhooks")
    """A response can have `webhook`, `repeat` and `retry_for`."""
    ALERT_ROUTING = Feature("0.4.0", "responses.2")
    """A response can have `built_in_conditions`, and its webhook a `routing_key`."""
    SILENCES = Feature("0.4.0", "silences")
    """Silences, and the method `condition_silences`."""
    ROLLOUTS = Feature("0.4.0", "rollouts")
    """The node takes turns, and has the method `rollout_status`.

    It also understands the hold, contents, approvals, pending removals, and format 4 of class descriptions.
    """
    PARKING = Feature("0.5.0", "rollouts.2")
    """The node understands parked and unchecked changes and `Syntax`, and takes turns for removals and secrets."""
    RESTORE = Feature("0.6.0", "rollouts.3")
    """The node undoes the removals of any restorable class, gives attributes back, and checks skipped changes later."""
    REMOVAL_TABLE = Feature("0.7.0", "rollouts.4")
    """The node follows `management/declared/model/removal_table.py`, and reads format 4 of an actor's journal."""
    UNUSED_COPIES = Feature("0.8.0", "rollouts.5")
    """The node knows which saved copies it has not restored, and reads format 5 of an actor's journal."""
    SINGLE_ATTEMPTS = Feature("0.9.0", "rollouts.6")
    """The node halts after a failed deletion or restoration of data, and reads format 6 of an actor's journal."""
    PROTECTION = Feature("0.8.0", "protect")
    """A declaration can have `protect`."""
    CLASS_FORMAT_5 = Feature("0.6.0", "descriptions.5")
    """Format 5 of class descriptions."""
    CLASS_FORMAT_6 = Feature("0.7.0", "descriptions.6")
    """Format 6 of class descriptions."""
    ACTORS = Feature("0.6.0", "actors")
    """Cluster-scoped classes, and the method `actors`. No node acts for such a class until all have this."""

    ACTION_RUNS = Capability("0.2.0")
    """Actions can be detached, listed and followed: the methods `detach_local`, `actions_local` and `action_wait`."""
    BUILT_IN_CONDITIONS = Capability("0.2.0")
    """`condition_ls` takes `built_in`."""
    CLASS_VERSIONS = Capability("0.2.0")
    """Nodes can have different versions of a class. Rows have `class_version`; `class` and `watch` take `of_node`."""
    DEADLINES = Capability("0.2.0")
    """Resources have their own timeouts, which the methods `deadline` and `deadline_local` return."""
    UNDECIDED = Capability("0.2.0")
    """The method `undecided_local`. A node that has it also evaluates conditions on every class, and newer syntax."""
    FORCED_CHANGES = Capability("0.3.0")
    """Changes of a resource that failover manages take `force`."""
    HEALTH_CLASSES = Capability("0.3.0")
    """The health classes, with the methods `health_local` and `health_alerts_local`."""
    CHANGE_ROLES = Capability("0.4.0")
    """A forwarded change carries the caller's role, which the receiving node checks against the class."""
    FAILING_RESPONSES = Capability("0.4.0")
    """The rows of `condition_ls` have the field `failing`."""
    DIFFS = Capability("0.5.0")
    """The method `declared_diffs`."""


class BackupsCapability:
    """Scheduled backups."""

    SCHEDULES = Feature("0.3.0", "backups")
    """The section `backups` of the cluster file."""
