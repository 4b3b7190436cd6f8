"""The turn of a node whose labels change while it is taking it."""

from covey.components.management.declared.model.declaration import Declaration
from covey.components.management.declared.rollouts.state import Node, Progress, Rollout, TurnReport
from covey.components.management.declared.rollouts.succession import successor
from covey.components.management.declared.rollouts.turns import advance
from covey.config.labels import NO_NODE

WEB = {"role": "web"}
WANTED = {
    "motd": Declaration(cls="File", values={"Path": "/motd"}),
    "site": Declaration(cls="File", values={"Path": "/site"}, nodes=(NO_NODE,), selector=WEB),
}
PLAIN_NODE = Node("id1", "n1")
WEB_NODE = PLAIN_NODE._replace(labels=WEB)
OFFLINE_NODE = Node("id2", "n2", is_online=False, labels=WEB)


def start_with(node):
    return successor(Rollout({}, {}, Progress()), WANTED, [node, OFFLINE_NODE], Progress("r"))


def test_a_turn_does_not_prove_what_later_labels_select():
    rollout = start_with(PLAIN_NODE)
    assignment = rollout.assignment(WEB_NODE)
    assert (list(assignment.declarations), list(assignment.lacking)) == (["motd"], ["site"])
    rollout.set_progress(advance(rollout, [WEB_NODE, OFFLINE_NODE], [TurnReport(assignment.turn.id)]))
    assert rollout.unproved == {"site"}
    assert rollout.assignment(WEB_NODE).turn.names == {"site"}


def test_a_failing_node_that_stops_matching_drops_the_change_and_repeats_its_actions_if_it_matches_again():
    rollout = start_with(WEB_NODE)
    report = TurnReport(rollout.assignment(WEB_NODE).turn.id, failed="site")
    rollout.set_progress(advance(rollout, [PLAIN_NODE, OFFLINE_NODE], [report]))
    assert list(rollout.assignment(PLAIN_NODE).declarations) == ["motd"]
    assert "site" in rollout.unproved
    report = TurnReport(rollout.assignment(PLAIN_NODE).turn.id)
    rollout.set_progress(advance(rollout, [WEB_NODE, OFFLINE_NODE], [report]))
    assert rollout.assignment(WEB_NODE).turn.repeated == {"site"}


def test_an_unrelated_apply_does_not_move_a_trial_from_a_relabelled_node_to_a_second_one():
    second = OFFLINE_NODE._replace(is_online=True)
    wanted = {"site": WANTED["site"]}
    rollout = successor(Rollout({}, {}, Progress()), wanted, [WEB_NODE, second], Progress("r"))
    wanted = wanted | {"db": Declaration(cls="File", values={"Path": "/db"}, nodes=(NO_NODE,), selector={"role": "db"})}
    relabelled = PLAIN_NODE._replace(labels={"role": "db"})
    rollout = successor(rollout, wanted, [relabelled, second], Progress("s"), listed=["db"])
    assert rollout.assignment(second).turn is None
    turn = rollout.assignment(relabelled).turn
    assert turn.names == {"site"}
    rollout.set_progress(advance(rollout, [relabelled, second], [TurnReport(turn.id)]))
    assert rollout.assignment(relabelled).turn.names == {"db"}
