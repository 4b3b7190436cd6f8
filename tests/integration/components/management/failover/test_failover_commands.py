"""Failover definitions, failing resources and the operator's commands, on in-process nodes."""

import os
from pathlib import Path

import pytest
from covey.errors import InvalidFile
from covey.testing import clock, cluster
from support.failover.flags import CLASS, events, failover, findings, handed, run_on_second
from support.failover.hosted_flags import start_flags

__all__ = ["clock", "cluster", "start_flags"]  # fixtures

pytestmark = pytest.mark.slow


def test_bad_definitions_are_refused_with_their_positions(start_flags) -> None:
    flags = start_flags(1)
    (node,) = flags.cluster
    assert failover(node, "ls") == []
    flag = {"class": "Flag", "key": "a"}
    for settings, message in (
        ({"lease": "10s", "stop_timeout": "30s"}, "a stop time of 30s does not fit in a lease of 10s"),
        ({"lease": "5s"}, "use a lease of at least 8s"),
        ({"nodes": ["n7"]}, "there is no node named 'n7'"),
        ({"resources": []}, "resources"),
        ({"resources": [flag, flag]}, "Flag a already belongs to the service web"),
        ({"resources": [flag | {"class": "Flog"}]}, "did you mean Flag?"),
        ({"resources": [flag | {"key": "c"}]}, "there is no Flag 'c'"),
        ({"resources": [flag | {"stop": "Halt"}]}, "the class Flag has no action Halt"),
        ({"resources": [flag | {"running": "Runing"}]}, "Runing"),
    ):
        with pytest.raises(InvalidFile, match=r"web\.yaml:1:\d+") as refused:
            node.call("dcm", "cluster_apply", text=Path(flags.file(**settings)).read_text(), file="web.yaml")
        assert message in refused.value.message
    assert node.call("dcm", "cluster_apply", text=Path(flags.file()).read_text(), plan=True)["changed"]
    assert node.call("registry", "status")["format"] == 1, "neither a refused file nor a plan grants a lease"
    assert node.covey("failover", "why", "web").code == 4
    failover(node, "define", flags.file(resources=[flag | {"running": "Running == true"}], stop_timeout="1m"))
    assert flags.wait(node, "running", "n1")["lease_s"] == 120


def test_define_fails_if_its_service_starts_nowhere(start_flags) -> None:
    flags = start_flags(1)
    (node,) = flags.cluster
    (flags.folder / "refuse-start.n1.b").touch()
    failover(node, "define", flags.file(restarts=0), "--no-wait")
    node.wait("the failure", lambda rows: rows[0]["outcome"] == "failed", ask=("failover", "start_outcomes"))
    repeated = node.covey("failover", "define", flags.file(restarts=0))
    assert repeated.code == 1 and "web has failed on every node that can run it" in repeated.err

    failover(node, "define", flags.file(resources=ONLY_A))
    assert flags.active == ["n1.a"]


def test_a_failing_service_restarts_then_moves_and_a_failed_stop_blocks_it(start_flags) -> None:
    flags = start_flags(2)
    first, _ = flags.cluster
    failover(first, "define", flags.file(restarts=1, monitor="100ms", lease="10m"))
    flags.wait(first, "running", "n1")
    flags.wait_standby(first, "n2")
    flags.journal()
    (flags.folder / "on" / "n1.b").unlink()
    flags.wait_for_row(first, lambda row: (row["state"], row["failures"]) == ("running", 1))
    assert flags.journal() == ["stop n1.b", "start n1.b"]
    (flags.folder / "on" / "n1.a").unlink()
    flags.wait(first, "running", "n2")
    assert flags.journal() == handed("n1", "n2")
    assert "monitor of Flag a: Running is false" in first.covey("failover", "move", "web", "--to", "n1").err

    failover(first, "clear", "web")
    flags.wait_standby(first, "n1")
    (flags.folder / "refuse-stop.n2.b").touch()
    refused = first.covey("failover", "move", "web", "--to", "n1")
    assert refused.code == 1 and "a stop failed on n2: stop of Flag b" in refused.err and "it is stuck" in refused.err
    assert "doctor.failover_blocked" in findings(first)
    assert flags.active == ["n2.b"]
    for name in ("refuse-stop.n2.b", "on/n2.b"):
        (flags.folder / name).unlink()
    failover(first, "clear", "web")
    flags.wait(first, "running", "n1")


def test_a_failed_stop_is_fenced_but_not_after_a_mere_stop(start_flags) -> None:
    flags = start_flags(2)
    first, second = flags.cluster
    script = f"cd {flags.folder} && rm on/$1.* && echo fence $1 >>journal"
    run_on_second(flags, fence=["sh", "-c", script, "sh", "{node}"])
    (flags.folder / "refuse-stop.n2.b").touch()
    assert first.covey("failover", "stop", "web").code == 1
    assert first.covey("failover", "start", "web").code == 1
    assert "an operator asked only for a stop" in first.covey("failover", "why", "web").out
    assert flags.journal() == ["stop n2.a"]

    failover(first, "clear", "web")
    flags.wait(first, "running", "n2")
    flags.wait_standby(first, "n1")
    flags.journal()
    moved = second.covey("failover", "move", "web", "--to", "n1")
    assert moved.code == 1 and "n2 was fenced; it is running on n1" in moved.err
    assert flags.journal() == ["stop n2.a", "fence n2", "start n1.a", "start n1.b"]
    first.wait("the history", lambda _: ("n1", "fenced") in events(flags))


def test_stop_start_standby_append_and_history(start_flags) -> None:
    flags = start_flags(2)
    first, second = flags.cluster
    only_a = [{"class": "Flag", "key": "a"}]
    run_on_second(flags, resources=only_a)
    failover(first, "define", flags.file(nodes=["n2", "n1"], lease="10m"))
    first.wait("the added resource", lambda _: flags.active == ["n2.a", "n2.b"])
    flags.wait(first, "running", "n2")
    assert flags.journal() == ["start n2.b"]

    assert (failover(first, "stop", "web")["state"], flags.active) == ("stopped", [])
    assert first.covey("failover", "move", "web", "--to", "n1").code == 5
    failover(first, "clear")
    assert findings(first) == {"doctor.failover_stopped"}
    assert failover(second, "start", "web")["node"] == "n2"
    flags.journal()

    assert [(row["state"], row["node"]) for row in failover(first, "standby", "2")] == [("running", "n1")]
    assert flags.journal() == handed("n2", "n1")
    assert "n2 cannot run it: it is in standby." in failover(first, "why", "web")["explanation"]
    assert "doctor.failover_standby" in findings(first)
    failover(second, "unstandby", "n2")
    row = flags.wait_for_row(first, lambda row: "n2 can run it after a planned move." in row["explanation"])
    assert row["node"] == "n1" and "a small third host will do as a witness" in row["explanation"][-1]

    first.wait("the start in the history", lambda _: events(flags)[-1] == ("n1", "started"))
    first.wait("both stops in the history", lambda _: events(flags).count(("n2", "stopped")) >= 2)
    history = failover(first, "history")
    commands = [event["detail"] for event in history if event["event"] == "command"]
    assert commands == [f"{command}, by uid {os.getuid()}" for command in ("stop", "clear", "start", "standby n2")]
    assert events(flags).count(("n2", "stopped")) == 2


def test_requirements_and_checked_resources(start_flags) -> None:
    flags = start_flags(2)
    first, _ = flags.cluster
    for name in ("n1.link", "n2.link", "n2.query", "n1.query"):
        (flags.folder / "on" / name).touch()
    settings = {
        "resources": [{"class": "Flag", "key": "a"}, {"class": "Flag", "key": "query", "check_only": True}],
        "requires": [{"class": "Flag", "key": "link", "when": "Running"}],
        "failures": 100,
        "monitor": "1s",
    }
    run_on_second(flags, **settings)
    dumped = first.covey("cluster", "dump", "-o", "json").data["failover"]["web"]
    assert {name: dumped[name] for name in settings} == settings

    (flags.folder / "on" / "n2.query").unlink()
    assert "Flag query" in flags.wait(first, "failing", "n2")["reason"]
    assert "doctor.failover_down" in findings(first)
    (flags.folder / "on" / "n2.query").touch()
    assert (flags.wait(first, "running", "n2")["failures"], flags.journal()) == (0, [])

    run_on_second(flags, **settings | {"failures": 2})
    (flags.folder / "on" / "n2.link").unlink()
    explanation = flags.wait(first, "running", "n1")["explanation"]
    assert "n2 cannot run it: a requirement is not met there (Flag link: `Running` is false)." in explanation
    assert flags.journal() == ["stop n2.a", "start n1.a"]


def test_edits_and_a_restart_touch_only_what_they_concern(start_flags) -> None:
    flags = start_flags(2)
    first, _ = flags.cluster

    def define(*keys: str) -> None:
        resources = [{"class": "Flag", "key": key} for key in keys]
        failover(first, "define", flags.file(nodes=["n1", "n2"], resources=resources, lease="10m"), "--no-wait")

    def wait_for_resources(*names: str) -> None:
        first.wait("the resources", lambda _: flags.active == list(names))
        flags.wait(first, "running", "n2")

    define("a", "b", "link")
    flags.wait(first, "running", "n1")
    flags.wait_standby(first, "n2")
    failover(first, "move", "web", "--to", "n2")
    flags.journal()
    define("a", "link")
    wait_for_resources("n2.a", "n2.link")
    assert flags.journal() == ["stop n2.link", "stop n2.b", "start n2.link"]

    for node in ("n1", "n2"):
        (flags.folder / f"refuse-start.{node}.b").touch()
        (flags.folder / f"refuse-stop.{node}.b").touch()
    define("a", "link", "b")
    assert "never worked (start of Flag b" in flags.wait(first, "failing", "n2")["reason"]
    assert (flags.journal(), "doctor.failover_down" in findings(first)) == ([], True)
    assert failover(first, "move", "web", "--to", "n1")["state"] == "failing"
    assert flags.active == ["n1.a", "n1.link"]
    define("a", "link")
    flags.wait(first, "running", "n1")
    flags.wait_standby(first, "n2")
    failover(first, "move", "web", "--to", "n2")
    flags.journal()

    row = failover(first, "restart", "web")
    assert (row["state"], row["node"], row["failures"]) == ("running", "n2", 0)
    assert flags.journal() == ["stop n2.link", "stop n2.a", "start n2.a", "start n2.link"]
    failover(first, "stop", "web")
    assert first.covey("failover", "restart", "web").code == 5


def reload_class(flags, old: str, new: str) -> None:
    described = flags.folder / "flag.yaml"
    described.write_text(described.read_text().replace(old, new))
    for node in flags.cluster:
        assert node.covey("plugin", "restart", "exec").code == 0


def test_misspelt_commands_get_no_node_fenced_and_correcting_them_is_enough(start_flags) -> None:
    flags = start_flags(2)
    first, _ = flags.cluster
    run_on_second(flags, fence=["sh", "-c", f"echo fence >>{flags.folder}/journal"])
    reload_class(flags, "command: [sh,", "command: [shh,")
    row = flags.wait_for_row(first, lambda row: "n1 cannot run it" in " ".join(row["explanation"]))
    assert (row["state"], flags.journal()) == ("running", [])
    reload_class(flags, "command: [shh,", "command: [sh,")
    flags.wait_standby(first, "n1")

    reload_class(flags, "Stop: [sh,", "Stop: [shh,")
    assert failover(first, "restart", "web")["pending_restart"] == []
    flags.journal()
    assert first.covey("failover", "move", "web", "--to", "n1").code == 1
    assert "it is enough to correct that" in first.covey("failover", "why", "web").out
    reload_class(flags, "Stop: [shh,", "Stop: [sh,")
    flags.wait(first, "running", "n1")
    assert flags.journal() == handed("n2", "n1")


def test_an_undefined_service_whose_stop_is_misspelt_goes_once_that_is_corrected(start_flags) -> None:
    flags = start_flags(1)
    (node,) = flags.cluster
    reload_class(flags, "Stop: [sh,", "Stop: [shh,")
    failover(node, "define", flags.file())
    flags.wait(node, "running", "n1")
    assert node.covey("failover", "undefine", "web", "--yes").code == 1
    reload_class(flags, "Stop: [shh,", "Stop: [sh,")
    node.wait("the stop", lambda rows: not rows, 90, ask=("failover", "ls"))
    assert flags.active == []


def test_only_its_own_exec_class_gives_a_service_a_pending_restart(start_flags, clock) -> None:
    flags = start_flags(1)
    (node,) = flags.cluster
    failover(node, "define", flags.file(monitor="1m"))
    flags.wait(node, "running", "n1")
    other = CLASS.partition("classes:\n")[2].replace("Flag:", "Other:")
    reload_class(flags, "classes:\n", f"classes:\n{other}")
    clock.advance("11s")
    assert failover(node, "why", "web")["pending_restart"] == []
    reload_class(flags, "timeout: 60s", "timeout: 50s")
    flags.wait_for_row(node, lambda row: row["pending_restart"] == ["Flag a", "Flag b"])


GOOD_STOP, BAD_STOP = "stop, rm -f]", "stop, rm --misspelt]"
ONLY_A = [{"class": "Flag", "key": "a"}]


def test_a_corrected_stop_command_is_tried_before_a_kill(start_flags) -> None:
    flags = start_flags(1)
    (node,) = flags.cluster
    reload_class(flags, GOOD_STOP, BAD_STOP)
    failover(node, "define", flags.file(lease="10m"))
    flags.wait(node, "running", "n1")
    flags.journal()
    reload_class(flags, BAD_STOP, GOOD_STOP)
    failover(node, "define", flags.file(lease="10m", resources=ONLY_A))
    node.wait("the removal", lambda _: flags.active == ["n1.a"])
    flags.wait(node, "running", "n1")
    assert flags.journal() == ["stop n1.b"]
    failover(node, "restart", "web")
    assert flags.journal() == ["stop n1.a", "start n1.a"]
    assert ("n1", "killed") not in events(flags)


def test_a_failed_stop_of_a_restart_or_a_removal_blocks_until_it_is_corrected(start_flags) -> None:
    flags = start_flags(2)
    first, _ = flags.cluster
    settings = {"nodes": ["n2", "n1"], "lease": "10m", "fence": ["sh", "-c", f"echo fence >>{flags.folder}/journal"]}
    reload_class(flags, GOOD_STOP, BAD_STOP)
    run_on_second(flags, fence=settings["fence"])
    refused = first.covey("failover", "restart", "web")
    assert refused.code == 1 and "web was not restarted, and is blocked: a stop failed on n2" in refused.err
    failover(first, "clear", "web")
    flags.wait(first, "running", "n2")

    failover(first, "define", flags.file(resources=ONLY_A, **settings))
    flags.wait(first, "blocked", "n2")
    reload_class(flags, BAD_STOP, GOOD_STOP)
    flags.wait_for_row(first, lambda row: row["state"] == "running")
    assert "fence" not in flags.journal() and flags.active in (["n1.a"], ["n2.a"])


def test_a_restart_that_ends_on_another_node_says_so(start_flags) -> None:
    flags = start_flags(2)
    first, _ = flags.cluster
    run_on_second(flags, restarts=0)
    (flags.folder / "refuse-start.n2.b").touch()
    moved = first.covey("failover", "restart", "web")
    assert moved.code == 1 and "web was not restarted on n2, and is running on n1 instead" in moved.err
