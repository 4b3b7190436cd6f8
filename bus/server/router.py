"""The broker's routing logic, independent of sockets.

Requests and responses go through the `Exchange`, events through the `Fanout`. Each method takes an input and returns
the messages to send, with flow control applied. Invalid headers are counted and dropped. A message from a peer is never
forwarded to another peer, so there are no routing loops.
"""

from __future__ import annotations

import time
from collections import Counter
from collections.abc import Callable, Hashable, Iterable
from contextlib import suppress
from typing import Any

import msgspec

from ...errors import CoveyError, Denied, Malformed, TooLarge, UnknownNode, UsageError, WrongCluster
from .. import codec
from ..messages import (
    CLIENT_TOPIC,
    COUNTERS_TOPIC,
    GOODBYE,
    HELLO,
    HELLO_WANTED,
    MAX_TOPIC,
    READ,
    RESOLVE,
    SUBSCRIBE,
    SUBSCRIBED,
    UNSUBSCRIBE,
    WELCOME,
    Header,
    Hello,
    Kind,
    NodeInfo,
    Peer,
    Resolve,
    Role,
    Subscribe,
    Welcome,
)
from ..peers.endpoints import (
    Connection,
    Endpoint,
    InboundPeer,
    LinkKey,
    LocalClient,
    Out,
    add,
    count_malformed,
    node_of,
    out,
)
from ..transport.traffic import service_of
from .fanout import MAX_FORWARDED, MAX_SUBSCRIPTIONS, Fanout
from .names import Names, check_names
from .requests import MAX_WAITING, Exchange

FLOW = frozenset({"requests", "replies", "events", "events_delivered", "events_told_again"})
"""Counters of normal traffic, in items."""

REQUEST, REPLY, ERROR, EVENT, CONTROL = Kind  # looking a member up in its enumeration costs as much as a call
_subscribe_decoder = msgspec.msgpack.Decoder(Subscribe)


class Router:
    """Route messages between clients and peers.

    Invariants: 1. a response reaches only the caller, and only from the callee; 2. both ends of a pending request are
    connected; 3. a service has at most one provider unless it is shared; 4. nothing from a peer goes to another peer,
    and peers send requests only over their own links; 5. each end's count of pending requests is exact.
    """

    def __init__(self, reserved: Iterable[str] = ()) -> None:
        self.node = NodeInfo()
        self.peers: dict[int, Peer] = {}
        self.clients: dict[Hashable, LocalClient] = {}
        self.callers: dict[Hashable, InboundPeer] = {}  # brokers that dialled us
        self.strangers: dict[Hashable, InboundPeer] = {}  # those on the join port
        self.counters: Counter[str] = Counter()
        self.exchange = Exchange(self.counters)
        self.fanout = Fanout(self.counters, self.owned)
        self._reserved = frozenset(reserved)
        self._linked: set[LinkKey] = set()  # links that stand
        self._early: list[
            tuple[InboundPeer, Header, Any]
        ] = []  # subscriptions that came before this node had its number
        self.names = Names()
        self._sequences: dict[tuple[str, str], tuple[int, int]] = {}  # run and last number, by name and topic
        self._told: Counter[str] = Counter()
        self.says: Callable[[Header, bytes], None] = lambda header, body: None
        """Called with each event that the broker itself publishes."""

    # --- parties and peers come and go ----------------------------------------------------------------------

    def refuse(self, key: Hashable, problem: CoveyError) -> list[Out]:
        """Answer a client's hello with an error."""
        self.counters["hello_refused"] += 1
        end = self.clients.get(key) or Endpoint(Connection("local", key))
        return out(end, Header(Kind.ERROR, topic=HELLO), codec.encode_error(problem))

    def hello(self, key: Hashable, hello: Hello, role: Role, uid: int, pid: int, channel: bytes = b"") -> list[Out]:
        """Register or update a client and its services, or reject it."""
        party = self.clients.get(key)
        returns = party is None and not hello.name and self.names.proved(hello.before, hello.proof)
        # libzmq can deliver a client's new hello before it reports the end of the previous connection.
        previous = [old for old, one in self.clients.items() if returns and (one.name, one.pid) == (hello.before, pid)]
        outs = self.party_gone(previous[0], "its connection ended") if previous else []
        try:
            check_names(self.clients.values(), self._reserved, party, hello, role)
        except CoveyError as problem:
            return outs + self.refuse(key, problem)
        if party is not None:
            self.exchange.serves(party, hello.services, hello.shared or ())
            return self._welcome(party)
        name = hello.name
        if returns:
            name = "" if any(one.name == hello.before for one in self.clients.values()) else hello.before
        name = name or self.names.give()
        party = self.clients[key] = LocalClient(Connection("local", key), name, role, uid, pid, self.node.number)
        party.channel = channel
        party.read_only = bool(hello.read_only)
        self.exchange.joined(party)
        self.exchange.serves(party, hello.services, hello.shared or ())
        told = {"party": name, "state": "joined", "reason": "", "pid": pid}
        return outs + self._welcome(party) + self.event(CLIENT_TOPIC, told)

    def party_gone(self, key: Hashable, reason: str) -> list[Out]:
        """Remove a client with its subscriptions, and fail the requests that it was handling."""
        party = self.clients.pop(key, None)
        if party is None:
            return []
        if party.published:
            self.fanout.retained.leave(party.name)
        told = {"party": party.name, "state": "gone", "reason": reason, "pid": party.pid}
        return [*self._leave(party), *self.event(CLIENT_TOPIC, told)]

    def caller_came(self, key: Hashable, node: NodeInfo) -> None:
        """Register the node of an inbound connection."""
        known = self.callers.setdefault(key, InboundPeer(Connection("peer", key), node))
        known.node, known.suffix = node, f"@{node.number}"

    def caller_gone(self, key: Hashable) -> list[Out]:
        """Remove an inbound connection with its requests and subscriptions."""
        caller = self.callers.pop(key, None)
        return self._leave(caller) if caller else []

    def link_up(self, key: LinkKey) -> list[Out]:
        """Renew the subscriptions of a link that has connected."""
        if isinstance(key, str):
            return []
        self._linked.add(key)
        wanted = self._wanted_by(key)
        self.fanout.unconfirm(wanted)
        return [
            each
            for node, topic in wanted
            for each in self._say(SUBSCRIBE, node, Subscribe(topic, since=self.fanout.since(node, topic)))
        ]

    def link_down(self, key: LinkKey, reason: str, reached: bool = True) -> list[Out]:
        """Fail the requests on a broken link. `reached`: the peer may have received them."""
        self._linked.discard(key)
        self.fanout.unconfirm(self._wanted_by(key))
        return self.exchange.link_down(key, reason, reached)

    def link_closed(self, key: LinkKey) -> None:
        """Forget a link that was closed for being idle."""
        self._linked.discard(key)

    def links_wanted(self) -> set[LinkKey]:
        """Return the links that must stay open because they carry subscriptions."""
        return {self._link_for(node, topic) for node, topic in self.fanout.abroad() if node in self.peers}

    def configure(self, node: NodeInfo, peers: dict[int, Peer]) -> list[Out]:
        """Apply a new node identity and peer table, and notify the clients."""
        before = {key: self._link_for(*key) for key in self.fanout.abroad()}
        self.peers = peers
        self.exchange.place(node, peers)
        outs = self._regroup(before)
        if node == self.node:
            return outs
        self.node = node
        self.fanout.retained.rename(node.number)
        for party in self.clients.values():
            party.source = f"{party.name}@{node.number}"
            self.exchange.joined(party)
            outs += self._welcome(party)
        for caller in self.callers.values():
            if self._foreign(caller):
                self.fanout.leave(caller)
        early, self._early = self._early, []
        for each, header, body in early:
            if self.callers.get(each.connection.key) is each and not self._foreign(each):
                outs += self._subscription(each, header, body)
        return outs + self._come_home()

    def sweep(self, now: float) -> list[Out]:
        """Run once a second: expire requests, retry subscriptions and deliveries, and publish loss counters."""
        self.exchange.expire(now)
        outs = self.exchange.locator.sweep(now)
        for node, topic in self.fanout.unconfirmed():
            if self._link_for(node, topic) in self._linked:
                outs += self._say(SUBSCRIBE, node, Subscribe(topic, since=self.fanout.since(node, topic)))
        for caller in self.callers.values():
            outs += self.fanout.room(caller)
        for party in self.clients.values():
            self._count_unsent(party)
        changed = {name: count for name, count in self.counters.items() if is_loss(name) and count != self._told[name]}
        if changed:
            outs += self.event(COUNTERS_TOPIC, {"changed": changed})
            self._told = Counter(self.counters)  # with what this event itself did not reach
        return outs

    # --- messages -------------------------------------------------------------------------------------------

    def from_party(self, key: Hashable, header: Header, body: Any, now: float) -> list[Out]:
        """Route a client's message. An unknown client is asked for a hello."""
        party = self.clients.get(key)
        if party is None:
            return self._stranger(Connection("local", key))
        if not codec.sound(header):
            count_malformed(self.counters, "header")
            return []
        kind = header.kind
        if kind is REQUEST:
            return self.exchange.request(party, party.source, party.role, party.uid, header, body, now)
        if kind is REPLY or kind is ERROR:
            return self.exchange.reply(party.connection, party.source, header, body, now)
        if kind is EVENT:
            return self._publish(party, header, body)
        if header.topic == READ:
            return self._read(party, header)
        if header.topic in (SUBSCRIBE, UNSUBSCRIBE):
            return self._subscription(party, header, body)
        if header.topic == RESOLVE:
            return self._resolve(party, body)
        if header.topic == GOODBYE:
            return self.party_gone(key, "goodbye")
        self.counters["unexpected"] += 1
        return []

    def from_caller(self, key: Hashable, header: Header, body: Any, now: float, proved: str = "") -> list[Out]:
        """Route a request or subscription from an inbound peer, authenticated by the key `proved`."""
        caller = self.callers.get(key)
        if caller is None:
            return self._stranger(Connection("peer", key))
        if not codec.sound(header):
            count_malformed(self.counters, "header")
        elif self._foreign(caller) and header.kind is Kind.CONTROL and header.topic == SUBSCRIBE:
            self.counters["wrong_cluster"] += 1
            return self._refused(caller, header, body)
        elif header.kind is Kind.REQUEST:
            source = header.source
            if self._foreign(caller) and not header.cluster:  # its services judge it
                header = msgspec.structs.replace(header, cluster=caller.node.cluster_id)
            if source.endswith(caller.suffix) and source.count("@") == 1 and len(source) <= MAX_TOPIC:
                role, uid = header.role, header.uid
                return self.exchange.request(caller, source, role, uid, header, body, now, proved)
            self.counters["forged_source"] += 1
        elif header.kind is Kind.CONTROL and header.topic in (SUBSCRIBE, UNSUBSCRIBE):
            return self._subscription(caller, header, body)
        elif header.kind is Kind.CONTROL and header.topic == GOODBYE:
            return self.caller_gone(key)
        else:
            self.counters["unexpected"] += 1
        return []

    def _foreign(self, caller: InboundPeer) -> bool:
        """Whether a peer belongs to another cluster."""
        return self.node.cluster_id != "" and caller.node.cluster_id not in ("", self.node.cluster_id)

    def from_stranger(self, key: Hashable, header: Header, body: Any, now: float) -> list[Out]:
        """Route a request from the join port, whose gate has set the source and key."""
        if not codec.sound(header):
            count_malformed(self.counters, "header")
            return []
        stranger = self.strangers.get(key)
        if stranger is None:
            stranger = self.strangers[key] = InboundPeer(Connection("join", key), NodeInfo())
        return self.exchange.request(stranger, header.source, header.role, header.uid, header, body, now, header.key)

    def stranger_gone(self, key: Hashable) -> list[Out]:
        """Remove a join port connection and its requests."""
        stranger = self.strangers.pop(key, None)
        return self._leave(stranger) if stranger else []

    def from_link(self, key: LinkKey, header: Header, body: Any, now: float) -> list[Out]:
        """Route a response or event from an outbound link."""
        node = node_of(key)
        if not codec.sound(header):
            count_malformed(self.counters, "header")
        elif header.kind is Kind.REPLY or (header.kind is Kind.ERROR and header.ids):
            return self.exchange.reply(Connection("link", key), header.source, header, body, now)
        elif node is not None and header.kind is Kind.EVENT:
            if not 0 < len(header.topic) <= MAX_TOPIC:
                count_malformed(self.counters, "header")
            elif header.source.endswith(f"@{node}"):
                self.counters["events"] += header.count
                try:
                    return self.fanout.publish(node, header, body)
                except TooLarge:
                    count_malformed(self.counters, "huge")
            else:
                self.counters["forged_source"] += 1
        elif node is not None and header.kind is Kind.CONTROL and header.topic == SUBSCRIBED:
            return self._confirmed(node, body)
        elif node is not None and header.kind is Kind.ERROR and header.topic == SUBSCRIBE:
            return self._denied(node, body)
        else:
            self.counters["unexpected"] += 1
        return []

    def undeliverable(self, lost: Out, problem: CoveyError) -> list[Out]:
        """Handle a failed send: fail a request, record an event as missed, or count the loss."""
        header = codec.decode_header(lost.frame)
        if lost.kind is Kind.REQUEST:
            table = self.exchange.pending.get(header.source, {})
            which = [(header.source, n) for n in header.ids if n in table and table[n].target == lost.connection]
            if not header.ids:
                self.counters["notes_dropped"] += header.count
            return self.exchange.fail(which, lambda _: problem)
        ends: dict[str, Any] = {"local": self.clients, "peer": self.callers, "join": self.strangers}
        end: Endpoint | None = ends.get(lost.connection.port, {}).get(lost.connection.key)
        if lost.kind is Kind.EVENT and end:
            number = int(header.source.rpartition("@")[2])
            self.counters["events_delivered"] -= header.count
            self.fanout.lost(end, 0 if number == self.node.number else number, header)
        elif lost.kind is Kind.REPLY and end:
            return self.exchange.no_room(end, header)
        else:
            self.counters["undeliverable"] += header.count
        return []

    def event(self, topic: str, body: dict[str, Any]) -> list[Out]:
        """Publish an event from the broker itself."""
        header, data = self.numbered("bus", topic), msgspec.msgpack.encode(body)
        self.says(header, data)
        return self.fanout.publish(0, header, data)

    def numbered(self, name: str, topic: str, cause: str = "") -> Header:
        """Return the header of the next event that the broker publishes under `name`."""
        run, last = self._sequences.get((name, topic)) or (int(time.time() * 1e6), 0)
        self._sequences[name, topic] = run, last + 1
        self.counters["events"] += 1
        source, causes = f"{name}@{self.node.number}", (cause,) if cause else ()
        return Header(EVENT, source=source, topic=topic, sequence=last + 1, causes=causes, run=run)

    def reserve(self, names: Iterable[str]) -> None:
        """Reserve more names, and the topics below them, for components."""
        self._reserved = self._reserved.union(names)

    def owned(self, topic: str) -> bool:
        """Whether a topic is reserved for components, which trust each other's events."""
        own = topic.partition(".")[0]
        return own in self._reserved or own == "controller"

    def check_invariants(self) -> None:
        """Raise AssertionError when a numbered invariant of the class does not hold."""
        ends: list[Endpoint] = [*self.clients.values(), *self.callers.values(), *self.strangers.values()]
        counted: Counter[Endpoint] = Counter()
        tables = {id(table): table for table in self.exchange.pending.values()}
        for pending in (pending for table in tables.values() for pending in table.values()):
            counted[pending.origin] += 1
            assert pending.origin in ends or pending.origin is self.exchange.locator.end, pending.source
            assert pending.target.port == "link" or pending.target.key in self.clients, pending.source
            assert pending.target.port == "local" or not isinstance(pending.origin, InboundPeer), pending.source
        for end in ends:
            assert end.waiting == counted[end] <= MAX_WAITING, (end.connection, end.waiting)
        for service, party in self.exchange.services.items():
            assert service in party.services and self.clients[party.connection.key] is party, service
        for party in self.clients.values():
            assert self.exchange.pending[party.source] is party.pending, party.name
        self.fanout.check_invariants(ends)

    # --- inside ---------------------------------------------------------------------------------------------

    def _leave(self, end: Endpoint) -> list[Out]:
        self._count_unsent(end)
        unwanted = self.fanout.leave(end)
        outs: list[Out] = []
        for each in unwanted:
            if self._link_for(each.node, each.topic) in self._linked:
                outs += self._say(UNSUBSCRIBE, each.node, Subscribe(each.topic))
        return outs + self.exchange.left(end)

    def _count_unsent(self, end: Endpoint) -> None:
        if end.unsent:
            self.counters["answers_unsent"] += end.unsent
            end.unsent = 0

    def _stranger(self, connection: Connection) -> list[Out]:
        self.counters["strangers"] += 1
        return out(Endpoint(connection), Header(Kind.CONTROL, topic=HELLO_WANTED))

    def _welcome(self, party: LocalClient) -> list[Out]:
        proof = self.names.proof(party.name)
        welcome = Welcome(
            party.name, self.node, proof, party.channel or msgspec.UNSET, party.read_only or msgspec.UNSET
        )
        body = msgspec.msgpack.encode(welcome)
        return out(party, Header(Kind.CONTROL, topic=WELCOME), body)

    def _say(self, topic: str, node: int, body: Subscribe, key: LinkKey | None = None) -> list[Out]:
        header = Header(Kind.CONTROL, topic=topic)
        link = self._link_for(node, body.topic) if key is None else key
        return out(Endpoint(Connection("link", link)), header, msgspec.msgpack.encode(body))

    def _link_for(self, node: int, topic: str) -> LinkKey:
        """Return the link by which the events of a topic come from another node: that of the topic's service."""
        return self.exchange.lane(node, service_of(topic))

    def _wanted_by(self, key: LinkKey) -> list[tuple[int, str]]:
        return [each for each in self.fanout.abroad() if self._link_for(*each) == key]

    def _regroup(self, before: dict[tuple[int, str], LinkKey]) -> list[Out]:
        """Have events come by the links by which they are to come from now on."""
        outs: list[Out] = []
        for (node, topic), old in before.items():
            new = self._link_for(node, topic)
            if new != old and node in self.peers:
                self.fanout.unconfirm([(node, topic)])
                outs += self._say(UNSUBSCRIBE, node, Subscribe(topic), old) if old in self._linked else []
                outs += self._say(SUBSCRIBE, node, Subscribe(topic)) if new in self._linked else []
        return outs

    def _resolve(self, party: LocalClient, body: Any) -> list[Out]:
        try:
            name = msgspec.msgpack.decode(body[: codec.MAX_HEADER], type=Resolve).name
        except (msgspec.MsgspecError, UnicodeDecodeError, RecursionError):
            count_malformed(self.counters, "body")
            return []
        return out(party, Header(CONTROL, topic=RESOLVE), codec.encode(Resolve(name, self.exchange.numbers.get(name))))

    def _read(self, party: LocalClient, header: Header) -> list[Out]:
        if len(header.ids) not in (2, 5) or party.window is None or not party.window.read(*header.ids[:2]):
            self.counters["read_refused"] += 1
            return []
        told = header.ids[2:]
        if (
            told and told != party.told
        ):  # it reads, but its program does not take them, or is told that some are missing
            unread, missed, garbled = (max(new - old, 0) for new, old in zip(told, party.told, strict=True))
            party.told = told
            party.dropped += unread
            add(self.counters, "events_unread", unread)
            add(self.counters, "events_missed", missed)
            if garbled:
                count_malformed(self.counters, "content", garbled)
        return self.fanout.room(party) if party.missed else []

    def _publish(self, party: LocalClient, header: Header, body: Any) -> list[Out]:
        """Publish what a party says, if it may."""
        topic = header.topic
        needed = Role.COMPONENT if self.owned(topic) else Role.OPERATOR
        try:
            if party.role < needed:
                has = party.role.name.lower()
                raise Denied(f"publishing '{topic}' needs the role {needed.name.lower()}, you have {has}")
            if not 0 < len(topic) <= MAX_TOPIC:
                raise UsageError(f"an event topic must have 1 to {MAX_TOPIC} characters")
            self.counters["events"] += header.count
            party.published = True
            return self.fanout.publish(
                0,
                Header(
                    EVENT,
                    (),
                    party.source,
                    "",
                    topic,
                    header.count,
                    "",
                    party.role,
                    party.uid,
                    0.0,
                    header.sequence,
                    header.compressed,
                    header.welcome,
                    header.causes,
                    run=header.run,
                    earlier=self.fanout.retained.before((0, party.source, topic), header.run),
                    at=header.at,
                ),
                body,
            )
        except (Denied, UsageError, TooLarge) as problem:
            self.counters["publish_refused"] += header.count
            topic = f"event {topic[:MAX_TOPIC]}"
            return self.exchange.error(party, (), party.source, topic, header.causes[:1], problem)

    def _come_home(self) -> list[Out]:
        """Tell who wanted events of this very node before it had its number."""
        outs: list[Out] = []
        for party in self.clients.values():
            for key in [key for key in party.subscriptions if key[0] and key[0] == self.node.number]:
                since = self.fanout.since(*key)
                self.fanout.unsubscribe(party, Subscribe(key[1], key[0]))
                self.fanout.subscribe(party, Subscribe(key[1]))
                outs += self._subscribed(party, Subscribe(key[1], key[0]))
                outs += self.fanout.welcome(party, Subscribe(key[1], since=since))
        return outs

    def _subscription(self, end: LocalClient | InboundPeer, header: Header, body: Any) -> list[Out]:
        if isinstance(end, InboundPeer) and not self.node.number:
            if len(self._early) < MAX_FORWARDED:  # else it is said again
                self._early.append((end, header, body))  # now they would not know who speaks here
            return []
        try:
            wanted = _subscribe_decoder.decode(bytes(body))
        except (msgspec.MsgspecError, UnicodeDecodeError, RecursionError):
            count_malformed(self.counters, "body")
            return []
        node = 0 if wanted.node == self.node.number or isinstance(end, InboundPeer) else wanted.node
        if wanted.reader and (isinstance(end, LocalClient) or len(wanted.reader) > MAX_TOPIC):
            wanted = msgspec.structs.replace(wanted, reader="")
        asked = Subscribe(wanted.topic, node)
        if header.topic == UNSUBSCRIBE:
            over = self.fanout.unsubscribe(end, asked)
            stands = over and self._link_for(node, wanted.topic) in self._linked
            return self._say(UNSUBSCRIBE, node, Subscribe(wanted.topic)) if stands else []
        try:
            if node and node not in self.peers and self.node.number:  # a broker has no number at first, and no peers
                raise UnknownNode(
                    f"node {self.node.number} does not know node {node}", "`covey node ls` lists the nodes"
                )
            first = self.fanout.subscribe(
                end, asked, MAX_FORWARDED if isinstance(end, InboundPeer) else MAX_SUBSCRIPTIONS
            )
        except CoveyError as problem:
            self.counters["subscribe_refused"] += 1
            problem.details = {"topic": wanted.topic[: 2 * MAX_TOPIC], "node": wanted.node}
            error = Header(Kind.ERROR, header.ids, f"bus@{self.node.number}", topic=SUBSCRIBE)
            return out(end, error, codec.encode_error(problem))
        if not node:
            return self._subscribed(end, wanted) + self.fanout.welcome(end, msgspec.structs.replace(wanted, node=0))
        if wanted.since and (node, wanted.topic) not in self.fanout.confirmed:
            self.fanout.broke(node, wanted.topic, wanted.since)
        stands = self._link_for(node, wanted.topic) in self._linked
        if first:  # else it is said when the connection stands
            return self._say(SUBSCRIBE, node, Subscribe(wanted.topic, since=wanted.since)) if stands else []
        if (node, wanted.topic) not in self.fanout.confirmed:
            return []
        # who is gone there is known there alone
        asked = Subscribe(wanted.topic, since=wanted.since, reader=end.source if isinstance(end, LocalClient) else "")
        return self._subscribed(end, wanted) + self._say(SUBSCRIBE, node, asked)

    def _confirmed(self, node: int, body: Any) -> list[Out]:
        """Another node says that our subscription stands: tell those who wait for that."""
        try:
            topic = _subscribe_decoder.decode(bytes(body)).topic
        except (msgspec.MsgspecError, UnicodeDecodeError, RecursionError):
            count_malformed(self.counters, "body")
            return []
        waiting = self.fanout.waiting_for(node, topic)
        if not waiting or (node, topic) in self.fanout.confirmed:
            return []
        self.fanout.confirm(node, topic)
        return [each for end in waiting for each in self._subscribed(end, Subscribe(topic, node))]

    def _refused(self, caller: InboundPeer, header: Header, body: Any) -> list[Out]:
        """Tell a node of another cluster that it hears no events here."""
        with suppress(msgspec.MsgspecError, UnicodeDecodeError, RecursionError):
            topic = _subscribe_decoder.decode(bytes(body)).topic[:MAX_TOPIC]
            text = f"node {self.node.number} is in cluster {self.node.cluster_id} and rejects subscribers from others"
            problem = WrongCluster(text, topic=topic)
            return out(caller, Header(ERROR, header.ids, topic=SUBSCRIBE), codec.encode_error(problem))
        return []

    def _denied(self, node: int, body: Any) -> list[Out]:
        """Another node does not take our subscription: tell those who wait for it why."""
        try:
            problem = codec.decode_error(body)
        except Malformed as why:
            count_malformed(self.counters, why)
            return []
        topic = str(problem.details.get("topic", ""))
        problem.details = {"topic": topic, "node": node}
        outs: list[Out] = []
        for end in self.fanout.waiting_for(node, topic):
            self.fanout.unsubscribe(end, Subscribe(topic, node))
            outs += out(end, Header(ERROR, topic=SUBSCRIBE), codec.encode_error(problem))
        return outs

    def _subscribed(self, end: Endpoint, wanted: Subscribe) -> list[Out]:
        confirmed = Subscribe(wanted.topic, wanted.node)
        return out(end, Header(Kind.CONTROL, topic=SUBSCRIBED), msgspec.msgpack.encode(confirmed))


def is_loss(counter: str) -> bool:
    """Whether a counter tells of something lost or refused by a broker, and not of what passed, answers with errors
    among it."""
    return counter not in FLOW and not counter.startswith("error ")
