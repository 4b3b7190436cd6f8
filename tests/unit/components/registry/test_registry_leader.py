"""Whom a new primary counts: a server that it never heard has time to answer, and is not built on meanwhile.

Three servers, of which one was dead for long. The primary was started again, another was elected, and for two seconds
the dead one passed for a follower: `covey registry offline` of a third was accepted, and cost the majority.
"""

from __future__ import annotations

from covey.components.registry.messages import Status
from covey.errors import Busy, Refused
from support.registry.stepper import Script


def elected_beside_a_dead_server() -> Script:
    """Node 1 was just elected by node 2; node 3 is dead."""
    script = Script(3)
    script.crash(3)
    script.elect(1, 2)
    script.talk(1, 2)
    return script


def test_a_server_that_was_never_heard_in_a_reign_is_not_built_on() -> None:
    script = elected_beside_a_dead_server()
    for change in ("stop", "undefine"):
        assert type(script.refused(script.define(1, 2, change))) is Busy, "node 3 may still respond"
    servers = script.result(script.ask(1, Status()))["servers"]
    assert [one["state"] for one in servers] == ["primary", "follower", "offline"]
    assert servers[2]["incarnation"] is None
    script.run(3.0)
    for change in ("stop", "undefine"):
        assert type(script.refused(script.define(1, 2, change))) is Refused
    script.start(3)
    script.run(1.0)
    assert script.define(1, 2, "stop") not in script.answers, "it answers: now this is possible"
    script.talk()
    assert script.result(len(script.questions))["stopped"] == [2]


def test_a_new_primary_gives_the_others_time_to_answer() -> None:
    script = Script(3)
    script.elect(1, 2)
    script.drop(1)
    script.beat(1)
    assert script.leads(1), "nobody has answered yet, and nobody is lost"
    script.drop(1)
    script.wait(1, 2 * script.settings.max_election_seconds)
    assert not script.leads(1)


def test_a_server_that_was_just_defined_is_a_learner_before_it_answers() -> None:
    script = Script(1, 1)
    script.open(1)
    script.define(1, 2)
    assert script.result(script.ask(1, Status()))["servers"][1]["state"] == "learner"
    script.crash(2)
    script.wait(1, script.settings.max_election_seconds)
    assert script.result(script.ask(1, Status()))["servers"][1]["state"] == "offline"
