"""The message envelope and the control messages of bus protocol version 2.

A message has two frames, envelope and body. The envelope is a msgpack array: positions are fixed, and new fields go
last with a default. The body holds one item or a batch. tests/unit/bus/test_wire_v2.py pins the encoding.
"""

import enum
from collections.abc import Iterable, Iterator
from typing import Annotated, Any

import msgspec
from covey.errors import ConnectionLost, CoveyError, WrongCluster

PROTOCOL = 2
"""First byte of every envelope. Messages of other versions are counted and dropped."""

MAX_NAME_LENGTH = 255
"""Maximum length of a topic or other name, in characters."""

ANY_NODE = "any"
"""Takes the place of a node in a destination, and means any node that runs the service."""

ALL_NODES = "all"
"""Takes the place of a node in a subscription, and means every node, unless one has this name."""

MAX_TIMEOUT_SECONDS = 24 * 3600.0
"""The longest time for which a broker tracks a request."""

MAX_CONCURRENT_REQUESTS = 1000
"""Default limit of concurrent requests per client. More are rejected with `bus.overloaded`."""

FIRST_RECEIPT_ID = 1 << 52
"""Ids from here on are chosen by brokers, to learn when a worker has finished a one-way request."""

MAX_CLIENTS = 4000
"""Maximum clients per node. Each needs a file descriptor."""

MAX_SERVICES = 100
"""Maximum services per client."""

MAX_SUBSCRIPTIONS = 1000
"""Subscriptions per client."""

MAX_RETAINED_EVENTS = 10_000
"""Maximum number of retained events, one per source and topic, in a broker or a publisher."""

MAX_RETAINED_BYTES = 32 * 1024 * 1024
"""Maximum total size of retained events."""

MAX_LATEST_TOPICS, MAX_LATEST_BYTES = 10_000, 64 * 1024 * 1024
"""Unread events of `latest` subscriptions: in a broker for each client, and in a client for each subscription."""

SMALL_EVENT_BYTES = 1024
"""Retained events up to this size are equals. Of the larger ones, the largest are given up first."""

DISCONNECTED = "disconnected"
"""The `key` of a retained event whose publisher has disconnected."""


class Kind(enum.IntEnum):
    """The message type. `CONTROL` messages are addressed to a broker or come from one."""

    REQUEST = 1
    REPLY = 2
    ERROR = 3
    EVENT = 4
    CONTROL = 5


RESPONSE_KINDS = frozenset({Kind.REPLY, Kind.ERROR})


class Role(enum.IntEnum):
    """The sender's permissions. The broker derives them from the connection's uid; senders cannot set them."""

    LOOK = 0
    """The role of every local user, which sees only status."""
    OPERATOR = 1
    ADMIN = 2
    COMPONENT = 3


ROLE_SHARES = (0.5, 0.75, 0.9, 1.0)
"""The fraction of a shared limit that each role may fill, which leaves capacity for higher roles."""


ItemVariant = tuple[Kind, str, str, float]
"""Kind, topic, cluster and timeout of an item in a mixed batch."""


class Envelope(msgspec.Struct, array_like=True, frozen=True, gc=False):
    """The routing information of a message.

    `count` is the number of items: a single item is the body, several form a msgpack array. `causes` holds trace ids:
    none, one for all items, or one each. `uid` is the sender's user, verified on its node (-1: unknown).
    `headers` also has none, one for all items, or one each. Only requests and events have them.

    Requests and responses: `ids` has one caller-chosen number per item, unique per `source` (empty: one-way).
    `destination` is `service`, `service@node` or `service@host:port[#key]`; the sender's broker replaces a node name or
    `any` by a number. A response goes to the request's `source`. `topic` is `service.verb`. `budget` is the remaining
    timeout in seconds, so clocks are never compared. `cluster` is the expected cluster id, if any. `request_ids` is
    empty or has one per item; in a response it has the methods' traffic classes. The receiving broker sets `key` to the
    sending node's authenticated public key, in hex.

    `reading_role` marks the request of a read-only connection. It is the caller's role if the provider has declared the
    method as `read_only`. A provider that does not know the field thus gives the caller no more than `role`.

    Events: `sequence` is the number of the first item, counted from 1 per source, topic and `run` (0: unnumbered).
    `run` is when the numbering began, and `at` when the event was first published (0: now), both in
    microseconds since the epoch. `welcome` marks a retained event, of which only the last item counts. `lost` counts
    the events that this subscriber missed just before, and `earlier` the known events of previous runs. An event with a
    `destination` is for that client only. A retained event's `key` is `DISCONNECTED` if its publisher is gone.

    Mixed batches, whose items differ in kind, topic, cluster or timeout: `abouts` lists the distinct combinations, and
    `which` holds each item's index into that list. Then `topic` is `service.*`, `kind` is ERROR if any item is,
    `budget` is the longest, and id 0 marks a one-way request.
    """

    kind: Kind
    ids: tuple[int, ...] = ()
    source: str = ""
    destination: str = ""
    topic: str = ""
    count: int = 1
    cluster: str = ""
    role: int = Role.LOOK
    uid: int = -1
    budget: float = 0.0
    sequence: int = 0
    compressed: bool = False
    welcome: bool = False
    causes: tuple[str, ...] = ()
    request_ids: tuple[str, ...] = ()
    key: str = ""
    lost: int = 0
    abouts: tuple[ItemVariant, ...] = ()
    which: bytes = b""
    run: int = 0
    earlier: int = 0
    at: int = 0
    headers: tuple[dict[str, str], ...] = ()
    reading_role: int = Role.LOOK

    @property
    def is_one_way(self) -> bool:
        """Whether no caller waits for these requests: they have no ids, or ids that a broker chose.

        Do not use this on a mixed batch, which can have both calls and one-way requests.
        """
        return not self.ids or self.ids[0] >= FIRST_RECEIPT_ID

    def cause(self, index: int = 0) -> str:
        """Return the trace id of an item. It defaults to the caller and the id of the request."""
        if self.causes and (explicit := self.causes[index if len(self.causes) > 1 else 0]):
            return explicit
        if self.ids and (request_id := self.ids[index]):
            return f"{self.destination if self.kind in RESPONSE_KINDS else self.source}#{request_id}"
        return ""

    def item_headers(self, index: int = 0) -> dict[str, str]:
        """Return the headers of an item. Items can share the mapping, so it must not be changed."""
        if not self.headers:
            return {}
        return self.headers[index if len(self.headers) > 1 else 0]

    def item_variant(self, index: int) -> ItemVariant:
        """Return the kind, topic, cluster and timeout of an item of a mixed batch."""
        return self.abouts[self.which[index]]

    def topics(self) -> Iterable[str]:
        """Return the topics of the items, possibly with duplicates."""
        return [topic for _kind, topic, _cluster, _timeout in self.abouts] or (self.topic,)


class NodeInfo(msgspec.Struct, frozen=True):
    """The identity of a broker's node. Outside a cluster the number is 0 and the ids are empty."""

    number: int = 0
    name: str = ""
    id: str = ""
    cluster_id: str = ""
    cluster_name: str = ""
    boot_id: str = ""

    def describe_cluster(self) -> str:
        """Return the cluster's name and id, for a message."""
        return f"{self.cluster_name} ({self.cluster_id})" if self.cluster_id else "no cluster"


def suspension_error(bound_to: str, node: NodeInfo, has_left: bool) -> CoveyError:
    """Return the error for a client that is bound to a cluster in which its broker is not."""
    if not has_left:
        return ConnectionLost("the broker does not know the node's cluster yet", "retry when the daemon has started")
    return WrongCluster(
        f"this connection is bound to the cluster {bound_to}, but the node is in {node.describe_cluster()}",
        'it works again when the node returns; to follow the node instead, connect with cluster="any"',
    )


class Peer(msgspec.Struct, frozen=True):
    """Another node: its broker's addresses (`host:port`, preferred first) and its public key in hex.

    `lists` overrides the addresses per service. An empty list makes that service unreachable.
    """

    name: str
    addresses: tuple[str, ...]
    key: str = ""
    lists: dict[str, tuple[str, ...]] = {}


class SubnetRoute(msgspec.Struct, frozen=True):
    """A subnet's network, the local source address for it (empty: any), and the services that must not use it."""

    network: str
    source: str = ""
    never: tuple[str, ...] = ()


class WorkerOptions(msgspec.Struct, frozen=True):
    """How a client provides a shared service.

    `concurrency` is the number of requests that it takes at once (0: unstated). If it is `balanced`, requests for
    `service@any` are spread over the nodes. With `receipts`, one-way requests get ids and occupy slots even though no
    concurrency is stated. With `batches`, a message may have several calls.
    """

    concurrency: Annotated[int, msgspec.Meta(ge=0, le=MAX_CONCURRENT_REQUESTS)] = 0
    balanced: bool = False
    receipts: bool | msgspec.UnsetType = msgspec.UNSET
    batches: bool | msgspec.UnsetType = msgspec.UNSET


class Hello(msgspec.Struct, frozen=True):
    """The first message on a connection. It is idempotent, and is repeated when the broker sends `hello?`.

    `name` is the requested name (empty: the broker assigns one). `shared` lists those `services` that other clients may
    serve too. `before` and `proof` reclaim the name of a previous connection. A peer broker sends its `node`.
    `read_only` gives up the permission to change anything. `workers` has the options of shared services.
    With `cancellable`, the client is sent `CANCEL` when a caller gives up. `accepts` lists the optional control
    messages that the sender understands. `draining` lists shared services that are no longer in `services`, but whose
    waiting requests the client still takes if no other worker can. `uncompressed` declines compressed bodies.
    `cluster` binds the client to the cluster with that id. Without it, `first_cluster` binds it to the first one that
    the node is in from now on. `label` is a name for display, which need not be unique.
    `traffic_classes` has, by service and method, those that are not plain.
    """

    name: str = ""
    component: bool = False
    services: tuple[str, ...] = ()
    node: NodeInfo | None = None
    before: str = ""
    proof: bytes = b""
    shared: tuple[str, ...] | msgspec.UnsetType = msgspec.UNSET
    read_only: bool | msgspec.UnsetType = msgspec.UNSET
    workers: dict[str, WorkerOptions] | msgspec.UnsetType = msgspec.UNSET
    cancellable: bool | msgspec.UnsetType = msgspec.UNSET
    accepts: tuple[str, ...] | msgspec.UnsetType = msgspec.UNSET
    draining: tuple[str, ...] | msgspec.UnsetType = msgspec.UNSET
    uncompressed: bool | msgspec.UnsetType = msgspec.UNSET
    cluster: str | msgspec.UnsetType = msgspec.UNSET
    label: str | msgspec.UnsetType = msgspec.UNSET
    first_cluster: bool | msgspec.UnsetType = msgspec.UNSET
    traffic_classes: dict[str, dict[str, str]] | msgspec.UnsetType = msgspec.UNSET


class HelloWithSecrets(Hello, frozen=True):
    """The hello of a client whose methods have arguments that taps must hide. `secrets` lists them by topic."""

    secrets: dict[str, tuple[str, ...]] = {}


class Welcome(msgspec.Struct, frozen=True):
    """The response to `Hello`, repeated when the node's identity changes. `proof` lets the client reclaim `name`.

    `channel` is the client's topic on the feed socket. `read_only` confirms that request of the `Hello`. `features`
    lists additions to the protocol. `awaited` lists the client's draining services for which other nodes may still have
    requests. `unsolicited` marks a repetition, which answers no `Hello`.
    """

    name: str
    node: NodeInfo
    proof: bytes = b""
    channel: bytes | msgspec.UnsetType = msgspec.UNSET
    read_only: bool | msgspec.UnsetType = msgspec.UNSET
    features: tuple[str, ...] | msgspec.UnsetType = msgspec.UNSET
    awaited: tuple[str, ...] | msgspec.UnsetType = msgspec.UNSET
    unsolicited: bool | msgspec.UnsetType = msgspec.UNSET


class ErrorBody(msgspec.Struct, frozen=True):
    """The body of an `ERROR`: see `covey.errors.from_wire`.

    `may_have_run` is sent only when it is false. An error without it promises nothing.
    """

    code: str
    message: str
    hint: str = ""
    details: dict[str, Any] = {}
    classes: tuple[str, ...] | msgspec.UnsetType = msgspec.UNSET
    attributes: dict[str, Any] | msgspec.UnsetType = msgspec.UNSET
    may_have_run: bool | msgspec.UnsetType = msgspec.UNSET


class Subscribe(msgspec.Struct, frozen=True):
    """A subscription to `topic` (or `prefix.*`) as published on `node` (0: the local node). Brokers also send it.

    The broker echoes it as `SUBSCRIBED`, then sends the matching retained events, then new events. A duplicate gets the
    same response; one `UNSUBSCRIBE` ends them all. A rejection is an `ERROR` with topic `subscribe` and the
    subscription in `details`.

    `since` also requests the last event of every source that published within that many seconds. With `reader`, a
    broker requests the retained events for one of its clients only. A client adds `sent_at`, the Unix time from which
    `since` counts back, so that a delay on the way to its broker hides no loss.
    """

    topic: str
    node: int = 0
    since: float = 0.0
    reader: str = ""
    sent_at: float | msgspec.UnsetType = msgspec.UNSET

    def gap_start(self, now: float) -> float:
        """Return the Unix time from which events may have been missed, which is infinite for a new subscription."""
        if not self.since:
            return float("inf")
        return (now if self.sent_at is msgspec.UNSET else min(now, self.sent_at)) - self.since


class PeerSubscribe(Subscribe, frozen=True, kw_only=True):
    """A broker's subscription. `clock` replaces `sent_at`, because the two nodes' clocks may differ."""

    clock: float


_Counter = Annotated[int, msgspec.Meta(ge=0, le=1 << 53)]


class Tally(msgspec.Struct, frozen=True):
    """The number of events that match a subscription and were `published` since a broker began to count, at `epoch`.

    It covers the events whose `at` is not after its own. With `has_gap`, the broker cannot tell how many events a
    subscription has missed in the time that it gave as `since`.
    """

    topic: str
    node: int
    epoch: _Counter
    published: _Counter
    at: _Counter
    has_gap: bool = False


class Lookback(msgspec.Struct, frozen=True):
    """What a tally's `published` was `at` the start of a subscription's `since`. None means that it is unknown.

    It is negative if events were published between that time and the tally's epoch.
    """

    at: _Counter
    published: Annotated[int, msgspec.Meta(ge=-(1 << 53), le=1 << 53)] | None


class Subscribed(Subscribe, frozen=True, kw_only=True):
    """The body of `SUBSCRIBED` for a subscriber that accepts `TALLY`, which counts its events from `tally`.

    `clock` is the time at which another node has confirmed, in Unix microseconds on its clock (0: unknown).
    """

    tally: Tally
    lookback: Lookback | None = None
    clock: _Counter = 0


class Pull(msgspec.Struct, frozen=True):
    """A reader's request for one held event of `topic` (or `prefix.*`), as published on `node` (None: on any node).

    The broker sends the event, if there is one, and then echoes the request. If there is none and the reader `waits`,
    it sends the next one. `reader` is the client's choice, and `number` grows with each pull of the client. A reader's
    pull replaces its previous one.

    `turn` is a topic whose event has waited in the reader since the echo with the number `since`. The broker replaces
    it by a held topic that has waited longer, if there is one, and sends only an event of that topic.
    """

    reader: _Counter
    number: _Counter
    topic: Annotated[str, msgspec.Meta(max_length=MAX_NAME_LENGTH)]
    node: _Counter | None = None
    waits: bool = True
    turn: Annotated[str, msgspec.Meta(max_length=MAX_NAME_LENGTH)] = ""
    since: _Counter = 0


class Resolve(msgspec.Struct, frozen=True):
    """A client's lookup of a node name. The broker returns it with the node's `number`, or None if it is unknown.

    For the name `all`, `peers` lists the other nodes, and the response is repeated whenever they change.
    """

    name: str
    number: int | None = None
    peers: tuple[int, ...] | msgspec.UnsetType = msgspec.UNSET


# The topics of control messages.
HELLO = "hello"
HELLO_WANTED = "hello?"
WELCOME = "welcome"
GOODBYE = "goodbye"
SUBSCRIBE = "subscribe"
SUBSCRIBED = "subscribed"
SUBSCRIBING = "subscribing"
"""Another node has accepted a subscription, whose `SUBSCRIBED` waits behind earlier events on a full line."""
UNSUBSCRIBE = "unsubscribe"
LATEST = "latest"
"""A list of `Subscribe`: all the client's subscriptions whose events the broker holds until a `PULL`."""
PULL = "pull"
TALLY = "tally"
"""A list of `Tally`, sent after a loss and after retained events. Counted events that have not arrived never will."""
BACKLOG = "backlog"
"""The broker's question, and the client's answer: for each pattern, the events that it has queued and has lost."""
RESOLVE = "resolve"
CANCEL = "cancel"
"""A caller no longer waits for the request in `ids`. The broker tells the provider, with the caller as `source`."""
CANCEL_METHOD = "bus.cancel"
"""The one-way request with which a broker passes a cancellation on to another node."""
INVITE = "invite"
"""A broker that declined an offer has reserved a slot for the peer. The service's name is the `destination`."""
PASS = "pass"
"""The response to `INVITE` from a broker that has no request to offer."""
SYNC = "sync"
"""Echoed by the broker once it has routed all earlier messages. Neither direction counts towards `READ`."""
READ = "read"
"""Flow control. `ids` holds the total messages and bytes (envelope and body) that the client has read.

Three optional totals follow: events dropped by slow subscribers, reported as missed, and undecodable. Both sides count
from the first `WELCOME`, inclusive. `hello?` is not counted and resets the totals, as does a new connection. Totals
above what was sent are ignored.
"""

SEGMENTS = "segments"
"""In a `Welcome` or among what a `Hello` accepts: its sender takes offers of shared memory. See `bus/segments/`."""

FEATURES = (
    "cancel",
    "workers",
    "uncompressed",
    "cluster",
    "streams",
    "first_cluster",
    "call_sockets",
    LATEST,
    SEGMENTS,
)
"""What this broker announces in a `Welcome`. Clients of 0.10.0, and those that follow its manual, look for these."""

# The topics of the events that every broker publishes about itself.
CLIENT_TOPIC = "bus.party"
PEER_TOPIC = "bus.peer"
COUNTERS_TOPIC = "bus.counters"
REFUSED_TOPIC = "bus.refused"
TAP_TOPIC = "bus.tap"
"""`{on}`: whether a tap is attached. If so, users of direct links send copies to `bus.tap_show`."""
TAPPED_TOPIC = "bus.tapped"
"""`{by, uid, filter, payload, last}`: a tap was attached."""
GRANTS_TOPIC = "bus.grants"
"""`{}`: the grants have changed, so a component must forget those that it has fetched."""

CUT_TOPIC = "bus.cut"
"""`{out, into}`: the hosts to and from which a lab node blocks traffic."""


def size_class(size: int) -> int:
    """Return a number that grows each time that a retained event's size doubles. Within a class, age decides."""
    return (size // SMALL_EVENT_BYTES).bit_length()


def topic_matches(pattern: str, topic: str) -> bool:
    """Whether a topic matches a subscription's pattern, which is a topic or `name.*`."""
    return topic.startswith(pattern[:-1]) if pattern.endswith("*") else topic == pattern


def matching_patterns(topic: str) -> Iterator[str]:
    """Yield each pattern that matches a topic once."""
    if not (topic == "*" or topic.endswith(".*")):
        yield topic
    yield "*"
    dot = topic.find(".")
    while dot >= 0:
        yield f"{topic[:dot]}.*"
        dot = topic.find(".", dot + 1)


def split_address(destination: str) -> tuple[str, int | str | None]:
    """Split `registry@2` into ("registry", 2), and `dcm@127.1.0.2:7400` into ("dcm", "127.1.0.2:7400").

    Without an `@`, the node is None. A key (`host:port#key`) stays with the address. Raises ValueError if the part
    after the `@` is neither a number nor `host:port`.
    """
    service, separator, node = destination.partition("@")
    if not separator:
        return service, None
    if node.isdecimal():
        return service, int(node)
    host, colon, port = node.partition("#")[0].rpartition(":")
    if not (host and colon and port.isdecimal()):
        raise ValueError(f"'{node}' is neither a node number nor host:port")
    return service, node


def count_one_way(request: Envelope) -> int:
    """Return the number of one-way requests in a message. They have no id, or among calls the id 0."""
    return request.ids.count(0) if request.ids else request.count
