"""A define with a join token: both sides must consent, and a token is used only once.

The tests use `define_world` in mode curve, where every connection has an authenticated key.
"""

import itertools
import random
from collections.abc import Callable
from typing import Any

import msgspec
import pytest
from covey.components.dcm import node_transactions
from covey.components.dcm.definitions import ClusterDefinition, NodeDefinition, NodeTable, Replica, ServerList
from covey.components.dcm.join_token import Token, Transcript, make_proof
from covey.components.dcm.membership import define_coordinator as member
from covey.components.dcm.membership import define_participant
from covey.components.dcm.membership.admission import Admission
from covey.components.dcm.membership.define_validation import DefineRequest
from covey.components.dcm.messages import (
    Abort,
    Aborted,
    Admitted,
    Commit,
    Committed,
    Declined,
    Knock,
    Prepare,
    Prepared,
)
from covey.components.dcm.node.cluster_queries import decode_define_message
from covey.components.dcm.settings import MAX_COMMIT_BYTES, MAX_HANDSHAKES
from covey.errors import BadArguments, CoveyError, IdentityClone, TokenRefused, from_wire
from hypothesis import given, settings
from hypothesis import strategies as st
from support.dcm.define_world import CLUSTER, EPOCH, MEMBER_KEY, NODE_KEY, UNKNOWN_KEY, World, node

DEFINED = {"definition_id": f"{0:0>31}d", "key": NODE_KEY}


def with_token(world: World, **options: Any) -> Token:
    token = world.prepare()
    world.request(token=token, **options)
    return token


def outcome(world: World, number: int = 0) -> CoveyError | None:
    return world.ended[number].error


# --- success --------------------------------------------------------------------------------------------------


def test_a_node_is_defined_with_its_token_and_its_key() -> None:
    world = World()
    token = with_token(world)
    world.run()
    assert world.steps == [f"d{step}" for step in range(1, 15)]
    assert world.ended[0].node == world.local == node(2, **DEFINED)
    assert world.tokens[token.id].used
    assert world.tokens[token.id].secret == b""
    assert world.refused == []
    world.check()


def test_in_mode_open_a_token_may_be_given_and_is_checked() -> None:
    world = World()
    token = world.prepare(curve=False)
    world.request(token=token)
    world.request(token=msgspec.structs.replace(token, secret=b"x" * 16))
    world.run()
    assert world.local is not None
    assert world.tokens[token.id].used
    assert isinstance(outcome(world, 1), TokenRefused)
    world.check()


# --- rejections -----------------------------------------------------------------------------------------------

Forge = Callable[[World, Token], Token]


def expired(world: World, token: Token) -> Token:
    world.tokens[token.id] = msgspec.structs.replace(world.tokens[token.id], issued_at=EPOCH - 90, expires=EPOCH)
    return token


def used(world: World, token: Token) -> Token:
    issued = world.tokens[token.id]
    world.tokens[token.id] = msgspec.structs.replace(issued, used=True, secret=b"")
    return token


def clock_set_back(world: World, token: Token) -> Token:
    world.tokens[token.id] = msgspec.structs.replace(world.tokens[token.id], issued_at=EPOCH + 900)
    return token


def key_changed(world: World, token: Token) -> Token:
    world.tokens[token.id] = msgspec.structs.replace(world.tokens[token.id], key="f" * 64)
    return token


FORGERIES: dict[str, tuple[str, Forge]] = {
    "unknown": ("unknown", lambda _, token: msgspec.structs.replace(token, id="f" * 16)),
    "wrong secret": ("secret", lambda _, token: msgspec.structs.replace(token, secret=b"\0" * 16)),
    "of another node": ("secret", lambda _, token: msgspec.structs.replace(token, key="f" * 64)),
    "expired": ("expired", expired),
    "used": ("used", used),
    "clock set back": ("expired", clock_set_back),
    "another key now": ("key", key_changed),
}


@pytest.mark.parametrize("name", FORGERIES)
def test_a_forged_used_or_expired_token_changes_nothing(name: str) -> None:
    reason, forge = FORGERIES[name]
    world = World()
    token = forge(world, world.prepare())
    before = dict(world.registry.data)
    world.request(token=token)
    world.run()
    assert isinstance(outcome(world), TokenRefused)
    assert world.refused == [reason]
    assert world.written == []
    assert world.registry.data == before
    world.check()


def test_all_rejections_look_the_same_to_the_caller() -> None:
    distinct = set()
    for _, forge in FORGERIES.values():
        world = World()
        token = forge(world, world.prepare())
        world.request(token=token)
        responses: list[Any] = []
        machine = world.members[0]
        assert machine is not None and machine._knock is not None
        world.to_newcomer(machine._knock, responses.append)
        world.run()
        distinct |= {msgspec.structs.replace(response) for response in responses}
    assert len(distinct) == 1
    (response,) = distinct
    assert isinstance(response, Declined)
    assert isinstance(from_wire(response.code, response.message), TokenRefused)


def knock(token: Token, *, transaction: str = "s", key: str = UNKNOWN_KEY, cluster: str = CLUSTER.id) -> Knock:
    transcript = Transcript(transaction, cluster, token.id, key, token.key, b"s" * 16)
    return Knock(transaction, token.id, cluster, key, b"s" * 16, make_proof(token.secret, "knock", transcript))


def send_to_newcomer(world: World, message: Any, caller_key: str) -> Any:
    """Send one message to the new node, and return its response."""
    responses: list[Any] = []
    world.to_newcomer(message, responses.append, caller_key)
    world.run()
    (response,) = responses
    return response


def test_without_a_proof_nothing_is_disclosed_or_written() -> None:
    world = World()
    token = world.prepare()
    prepare = Prepare("s", CLUSTER, "d" * 32, ("127.1.0.1:7401",))
    for message in [
        prepare,
        msgspec.structs.replace(prepare, proof=b"x" * 32),
        msgspec.structs.replace(prepare, definition_id=world.registry.nodes()[0].definition.definition_id),
        Knock("s", token.id, CLUSTER.id, UNKNOWN_KEY, b"n" * 16, b""),
        Knock("s", "", "", "", b"", b""),
    ]:
        response = send_to_newcomer(world, message, UNKNOWN_KEY)
        assert isinstance(response, Declined), message
        assert response.code == "dcm.token_refused"
    assert world.written == []
    assert world.refused == ["missing", "missing", "missing", "secret", "unknown"]


def test_an_intercepted_knock_cannot_be_replayed() -> None:
    world = World()
    token = world.prepare()
    message = knock(token, key=MEMBER_KEY)
    assert isinstance(send_to_newcomer(world, message, UNKNOWN_KEY), Declined)
    assert isinstance(send_to_newcomer(world, message, MEMBER_KEY), Admitted)
    assert isinstance(send_to_newcomer(world, message, UNKNOWN_KEY), Declined)
    assert isinstance(send_to_newcomer(world, msgspec.structs.replace(message, nonce=b"z" * 16), MEMBER_KEY), Declined)
    assert world.refused == ["key", "key", "replayed"]
    assert world.written == []


def test_the_second_proof_covers_both_nonces() -> None:
    world = World()
    token = world.prepare()
    first = knock(token, key=MEMBER_KEY)
    admitted = send_to_newcomer(world, first, MEMBER_KEY)
    transcript = Transcript("s", CLUSTER.id, token.id, MEMBER_KEY, NODE_KEY, b"s" * 16, admitted.nonce)
    valid = Prepare("s", CLUSTER, "d" * 32, (), proof=make_proof(token.secret, "member", transcript))
    other = ClusterDefinition("other", "f" * 32)
    for invalid, caller_key in [
        (msgspec.structs.replace(valid, proof=first.proof), MEMBER_KEY),
        (msgspec.structs.replace(valid, proof=admitted.proof), MEMBER_KEY),
        (msgspec.structs.replace(valid, cluster=other), MEMBER_KEY),
        (valid, UNKNOWN_KEY),
    ]:
        assert isinstance(send_to_newcomer(world, invalid, caller_key), Declined)
    assert world.refused == ["secret", "secret", "secret", "key"]
    assert world.written == []
    assert isinstance(send_to_newcomer(world, valid, MEMBER_KEY), Prepared)


def test_no_configuration_is_sent_to_a_node_that_cannot_prove_the_secret() -> None:
    token = Token("1" * 16, b"s" * 16, NODE_KEY, int(EPOCH) + 60)
    machine = member.DefineCoordinator(
        DefineRequest("127.1.0.2:7400", token=token),
        transaction="t",
        definition_id="d" * 32,
        cluster=CLUSTER,
        resolvers=(),
        key=MEMBER_KEY,
        nonce=b"n" * 16,
    )
    sent = [effect.message for effect in machine.step(0.0, member.Requested()) if isinstance(effect, member.Send)]
    assert [type(message) for message in sent] == [Knock]
    effects = machine.step(0.1, member.ResponseReceived(Admitted("t", b"x" * 16, b"y" * 32)))
    (finish,) = effects
    assert isinstance(finish, member.Finish)
    assert isinstance(finish.error, TokenRefused)


@pytest.mark.parametrize("message", [Commit, Abort, Prepare])
def test_only_the_preparing_member_can_continue_a_define(message: type[Any]) -> None:
    """This also holds after the new node restarts, because the pending record has the member's key."""
    world = World()
    with_token(world)
    while not world.disk:
        world.run(world.agenda[0][0])
    (pending,) = world.disk.values()
    replica = Replica(
        CLUSTER, node(2, definition_id=pending.definition_id, key=NODE_KEY), ServerList((1,), 1), NodeTable()
    )
    messages = {
        Commit: Commit(pending.transaction, replica),
        Abort: Abort(pending.transaction),
        Prepare: Prepare(pending.transaction, CLUSTER, pending.definition_id, ()),
    }
    responses: list[Any] = []
    for restart in (False, True):
        if restart:
            world.newcomer = define_participant.DefineParticipant()
            world.newcomer.step(world.now, define_participant.Restarted(tuple(world.disk.values())))
        world.to_newcomer(messages[message], responses.append, UNKNOWN_KEY)
    assert world.refused == ["key", "key"]
    assert world.local is None
    assert list(world.disk) == [pending.transaction]


def test_a_commit_for_another_key_is_refused() -> None:
    world = World()
    with_token(world)
    while not world.disk:
        world.run(world.agenda[0][0])
    (pending,) = world.disk.values()
    replica = Replica(
        CLUSTER, node(2, definition_id=pending.definition_id, key="f" * 64), ServerList((1,), 1), NodeTable()
    )
    responses: list[Any] = []
    world.to_newcomer(Commit(pending.transaction, replica), responses.append)
    world.run()
    assert responses[0].code == "dcm.not_defined"


# --- a token is used once -------------------------------------------------------------------------------------


def test_a_used_token_is_refused_afterwards() -> None:
    world = World()
    token = with_token(world)
    world.run()
    # The token stays used even if the definition is gone.
    world.local = None
    world.registry.undo(DEFINED["definition_id"])
    world.request(token=token)
    world.run()
    assert isinstance(outcome(world, 1), TokenRefused)
    assert world.refused == ["used"]


@pytest.mark.parametrize("gap", [0.0, 0.005, 0.015, 0.03, 0.05, 0.08])
def test_of_two_defines_with_one_token_at_once_exactly_one_wins(gap: float) -> None:
    world = World()
    token = world.prepare()
    world.request(token=token)
    world.after(gap, lambda: world.request(token=token) and None)
    world.run()
    assert sorted(end.node is not None for end in world.ended.values()) == [False, True]
    assert world.tokens[token.id].used
    world.check()


def test_one_token_cannot_admit_two_clusters() -> None:
    world = World()
    token = world.prepare()
    prepares = {}
    for transaction, cluster, key in (
        ("a", CLUSTER, MEMBER_KEY),
        ("b", ClusterDefinition("other", "f" * 32), UNKNOWN_KEY),
    ):
        responses: list[Any] = []
        world.to_newcomer(knock(token, transaction=transaction, key=key, cluster=cluster.id), responses.append, key)
        while not responses:
            world.run(world.agenda[0][0])
        transcript = Transcript(transaction, cluster.id, token.id, key, NODE_KEY, b"s" * 16, responses[0].nonce)
        proof = make_proof(token.secret, "member", transcript)
        prepares[key] = Prepare(transaction, cluster, transaction * 32, (), proof=proof)
    # Both handshakes have completed before either `Prepare` is sent.
    for key, message in prepares.items():
        world.to_newcomer(message, lambda response: None, key)
    assert world.refused == ["used"]
    assert [pending.transaction for pending in world.disk.values()] == ["a"]


@pytest.mark.parametrize("seed", range(40))
def test_of_three_with_one_token_on_a_bad_network_at_most_one_wins(seed: int) -> None:
    world = World(seed, loss=0.2, double=0.3, late=1.0)
    token = world.prepare()
    for _ in range(3):
        world.after(world.random.random(), lambda: world.request(token=token) and None)
    world.run(600)
    world.loss = 0.0
    world.run(2000)
    assert sum(end.node is not None for end in world.ended.values()) <= 1
    assert world.tokens[token.id].used == (world.local is not None or len(world.registry.nodes()) == 2)
    world.check()


def test_the_token_of_a_failed_define_can_be_used_again() -> None:
    world = World()
    token = world.prepare()
    world.request(token=token, id="another machine")
    world.run()
    assert not world.tokens[token.id].used
    world.request(token=token)
    world.run()
    assert outcome(world, 1) is None
    assert world.local is not None
    world.check()


def test_a_token_copied_to_another_machine_is_not_used_twice() -> None:
    """A clone has a copy of the disk, with the key and with the token as it was before its use."""
    world = World()
    token = world.prepare()
    copied = dict(world.tokens)
    world.request(token=token)
    world.run()
    original, world.local, world.tokens, world.disk = world.local, None, copied, {}
    world.newcomer = define_participant.DefineParticipant()

    # With the same id and the original offline, this looks like a redefinition of that host.
    world.request(token=token, number=7, name="clone")
    world.run()
    assert isinstance(outcome(world, 1), TokenRefused)
    # The clone now has its own id, but still the copied key.
    world.id = "machine-3"
    other = world.prepare(2)
    world.request(token=other)
    world.run()
    assert isinstance(outcome(world, 2), (IdentityClone, TokenRefused))
    assert [entry.definition for entry in world.registry.nodes()] == [node(1), original]
    assert world.local is None


def test_only_one_of_two_nodes_with_the_same_key_is_written() -> None:
    world = World()
    first, second = node(2, key=NODE_KEY), node(3, key=NODE_KEY)
    assert [world.registry.txn(node_transactions.define(definition))[0] for definition in (first, second)] == [
        True,
        False,
    ]
    world.registry.check()


def test_the_registry_accepts_a_token_only_once() -> None:
    world = World()
    assert world.registry.txn(node_transactions.define(node(2), token="1" * 16))[0]
    assert not world.registry.txn(node_transactions.define(node(3), token="1" * 16))[0]
    (entry,) = [entry for entry in world.registry.nodes() if entry.definition.number == 2]
    assert world.registry.txn(node_transactions.undefine(entry))[0]
    assert not world.registry.txn(node_transactions.define(node(3), token="1" * 16))[0], "undefined later: it was used"


# --- faults ---------------------------------------------------------------------------------------------------


def count_work_units() -> int:
    world = World()
    with_token(world)
    world.run()
    return world.count


WORK_UNITS = count_work_units()


def check(world: World, token: Token) -> None:
    world.check()
    assert world.tokens[token.id].used or world.local is None, "a define without a used token"
    if world.tokens[token.id].used and world.local is None:
        state = world.registry.definition_state(DEFINED["definition_id"])
        assert state == "gone", "used, and neither defined nor rolled back"


@pytest.mark.parametrize("victim", ["member", "newcomer"])
@pytest.mark.parametrize("crash_point", range(1, WORK_UNITS + 1))
def test_a_crash_of_either_side_at_any_step_leaves_all_or_none(victim: str, crash_point: int) -> None:
    world = World()
    world.crash_at = {crash_point: victim}
    token = with_token(world)
    world.run()
    check(world, token)
    world.crash_at = {}
    # The same token, or a new one, must then define the node.
    if world.local is None:
        again = token if not world.tokens[token.id].used else world.prepare(9)
        number = world.request(token=again)
        world.run()
        assert outcome(world, number) is None
        world.check()


@pytest.mark.parametrize("crash_points", list(itertools.combinations(range(1, WORK_UNITS + 4), 2)))
def test_two_crashes_leave_all_or_none(crash_points: tuple[int, int]) -> None:
    for victims in itertools.product(["member", "newcomer"], repeat=2):
        world = World()
        world.crash_at = dict(zip(crash_points, victims, strict=True))
        token = with_token(world)
        world.run()
        check(world, token)


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(200))
def test_message_faults_and_crashes_leave_all_or_none(seed: int) -> None:
    world = World(seed, loss=0.25, double=0.3, late=3.0)
    rng = random.Random(seed)
    world.crash_at = {rng.randrange(1, 40): rng.choice(["member", "newcomer"]) for _ in range(seed % 4)}
    token = with_token(world)
    world.run(600)
    world.loss = 0.0
    world.run(2000)
    check(world, token)


def test_messages_replayed_after_the_define_change_nothing() -> None:
    world = World()
    recorded: list[Any] = []
    deliver = world.to_newcomer

    def listen(message: Any, back: Callable[[Any], None], caller_key: str | None = None) -> None:
        recorded.append(message)
        deliver(message, back, caller_key)

    world.to_newcomer = listen  # type: ignore[method-assign]
    token = with_token(world)
    world.run()
    local, tokens, data = world.local, dict(world.tokens), dict(world.registry.data)
    written = len(world.written)
    for caller_key in (MEMBER_KEY, UNKNOWN_KEY):
        for restarted in (False, True):
            if restarted:
                world.newcomer = define_participant.DefineParticipant()
            for message in list(recorded):
                responses = []
                deliver(message, responses.append, caller_key)
                world.run()
                assert isinstance(responses[0], (Admitted, Committed, Aborted, Declined))
    assert (world.local, world.tokens, world.registry.data) == (local, tokens, data)
    assert (
        len([effect for effect in world.written[written:] if not isinstance(effect, define_participant.JoinNow)]) == 0
    )
    assert world.tokens[token.id].used


# --- arbitrary messages ---------------------------------------------------------------------------------------

TEXT = st.one_of(
    st.sampled_from(["t0", "s", "", CLUSTER.id, "1" * 16, "0" * 15 + "1", MEMBER_KEY, NODE_KEY]), st.text()
)
BYTES = st.one_of(st.just(b"\1" * 16), st.binary(max_size=64))
CLUSTERS = st.one_of(st.just(CLUSTER), st.builds(ClusterDefinition, TEXT, TEXT))
NODES = st.builds(NodeDefinition, st.integers(-1, 9), TEXT, TEXT, TEXT, st.tuples(TEXT), st.integers(), TEXT)
REPLICAS = st.builds(Replica, CLUSTERS, NODES, st.just(ServerList((1,), 1)), st.just(NodeTable()))
MESSAGES = st.one_of(
    st.builds(Knock, TEXT, TEXT, TEXT, TEXT, BYTES, BYTES),
    st.builds(Admitted, TEXT, BYTES, BYTES),
    st.builds(Prepare, TEXT, CLUSTERS, TEXT, st.tuples(TEXT), st.none() | TEXT, BYTES),
    st.builds(Commit, TEXT, REPLICAS),
    st.builds(Abort, TEXT),
    st.builds(Committed, TEXT),
    st.builds(Declined, TEXT, TEXT, TEXT),
)


@pytest.mark.slow
@settings(max_examples=150)
@given(st.lists(st.tuples(MESSAGES, st.sampled_from([UNKNOWN_KEY, MEMBER_KEY, NODE_KEY, ""])), max_size=8))
def test_arbitrary_messages_without_the_secret_change_nothing(messages: list[tuple[Any, str]]) -> None:
    """This also holds while a member with another key is defining the node."""
    for busy in (False, True):
        world = World()
        token = world.prepare()
        if busy:
            world.request(token=token)
            while not world.disk:
                world.run(world.agenda[0][0])
        before = (dict(world.disk), world.local, dict(world.tokens), len(world.written))
        for message, caller_key in messages:
            if caller_key != MEMBER_KEY or not busy:
                world.to_newcomer(message, lambda response: None, caller_key)
        assert (world.disk, world.local, world.tokens, len(world.written)) == before
        world.run()
        assert (world.local is not None) == busy
        world.check()


@pytest.mark.slow
@settings(max_examples=500)
@given(st.binary(max_size=200))
def test_decoding_arbitrary_bytes_raises_only_bad_arguments(body: bytes) -> None:
    try:
        decode_define_message(body)
    except BadArguments:
        pass


# --- bounds ---------------------------------------------------------------------------------------------------


def test_unfinished_handshakes_are_bounded() -> None:
    world = World()
    token = world.prepare()
    admission = Admission()
    for number in range(3 * MAX_HANDSHAKES):
        admission.verify_knock(
            knock(token, transaction=str(number)), world.node_facts().admission, UNKNOWN_KEY, b"n" * 16
        )
    assert len(admission.handshakes) == MAX_HANDSHAKES


@pytest.mark.parametrize("nodes", [1, 5, 40, 1000])
@pytest.mark.parametrize("servers", [1, 5])
def test_a_commit_fits_into_a_message_of_the_join_port(nodes: int, servers: int) -> None:
    key = "a" * 64
    many = {
        number: node(
            number,
            key=key,
            labels={f"key{n}": "v" * 63 for n in range(32)},
            id="i" * 64,
            addresses=tuple(f"10.{net}.100.{number % 250}/24" for net in range(6)),
        )
        for number in range(1, max(nodes, servers) + 1)
    }
    new_node = node(5000, key=key)
    full = Replica(
        CLUSTER, new_node, ServerList(tuple(range(1, servers + 1)), 1, 9), NodeTable({**many, 5000: new_node}, 9)
    )
    sent = member.trim_replica(full)
    assert len(msgspec.msgpack.encode(Commit("t" * 32, sent))) <= MAX_COMMIT_BYTES + 200
    assert set(sent.servers.servers) <= set(sent.nodes.nodes)
    assert sent.nodes.nodes[5000] == new_node
    assert (sent == full) or sent.nodes.revision == 0
