"""The benchmarks run and their counts are consistent. Speed is not asserted."""

import json
import runpy
import shutil
import subprocess
import sys
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
from covey.testing import Node
from support.network.slow_line import can_build_line

pytestmark = pytest.mark.long

Bench = Callable[..., dict[str, Any]]
BENCH = Path(__file__).resolve().parents[2] / "bench"
SMALL = ["--rounds", "1", "--seconds", "0.2", "--json"]


@pytest.fixture
def run(capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch) -> Bench:
    """Return a function that runs a benchmark in this process, which has covey imported, and parses its output."""

    def run_benchmark(name: str, *arguments: str) -> dict[str, Any]:
        monkeypatch.syspath_prepend(BENCH)
        monkeypatch.setattr(sys, "argv", [name, *arguments])
        try:
            runpy.run_path(str(BENCH / name), run_name="__main__")
        except SystemExit as error:
            assert not error.code, (error.code, capsys.readouterr())
        output = capsys.readouterr()
        assert "Traceback" not in output.err, output.err
        report: dict[str, Any] = json.loads(output.out)
        return report

    return run_benchmark


@pytest.fixture
def forked(monkeypatch: pytest.MonkeyPatch) -> None:
    """Fork the daemons to save time, even if the benchmark asks for new interpreters."""
    monkeypatch.setattr(Node, "_fresh", property(lambda _: False, lambda _, fresh: None), raising=False)


@pytest.mark.cluster
def test_bus_benchmark_measures_covey_and_the_baselines(run: Bench, forked: None) -> None:
    report = run("bus.py", *SMALL, "--systems", "covey,covey-async,limit,bare")
    assert not report["not_measured"]
    for row, figure in (("round_trip", "p99"), ("pipelined", "rate"), ("events", "rate")):
        systems = report["rows"][row]["systems"]
        assert set(systems) - {"bare"} == {"covey", "limit"} | (set() if row == "events" else {"covey-async"})
        assert all(values[figure]["median"] > 0 for values in systems.values())
        assert "covey" in report["rows"][row]["ratios"]["limit"]
        assert systems["covey"]["cpu"]["median"] > 0 and systems["covey"]["switches"]["median"] > 0
    assert all(values["lost"]["max"] == 0 for values in report["rows"]["events"]["systems"].values())
    assert "bare" in report["rows"]["round_trip"]["systems"]
    assert report["rows"]["taps"]["exact"]
    report = run("bus.py", *SMALL, "--systems", "covey-2", "--only", "round_trip")
    assert report["rows"]["round_trip"]["systems"]["covey-2"]["p50"]["median"] > 0


@pytest.mark.cluster
def test_bus_benchmark_measures_the_blocking_client(run: Bench) -> None:
    rows = run("bus.py", *SMALL, "--systems", "covey-blocking", "--only", "round_trip,events")["rows"]
    assert rows["round_trip"]["systems"]["covey-blocking"]["p50"]["median"] > 0
    assert rows["events"]["systems"]["covey-blocking"]["rate"]["median"] > 0


@pytest.mark.cluster
def test_operations_benchmark_times_each_operation_with_both_clients() -> None:
    command = [sys.executable, BENCH / "operations.py", "--rounds", "1", "--seconds", "0.01"]
    output = subprocess.run(command, capture_output=True, text=True, timeout=300, check=True).stdout
    timed = {line.split()[0] for line in output.splitlines() if line.count(" µs") == 2}
    assert timed >= {"call", "get", "put", "lock", "models", "stream", "job"}


@pytest.mark.cluster
def test_bus_benchmark_measures_an_app(run: Bench, forked: None) -> None:
    rows = run("bus.py", *SMALL, "--systems", "covey-app", "--only", "pipelined,events")["rows"]
    assert rows["pipelined"]["systems"]["covey-app"]["rate"]["median"] > 0
    assert rows["events"]["systems"]["covey-app"]["lost"]["max"] == 0


@pytest.mark.cluster
def test_jobs_benchmark_measures_each_system_that_is_installed(run: Bench) -> None:
    report = run("jobs.py", *SMALL, "--rows", "put,start,rate,call")
    assert all("is not installed" in reason for reason in report["not_measured"].values()), report["not_measured"]
    for row, systems in report["rows"].items():
        peers = {"redis-py"} if row == "call" else {"celery", "celery-covey", "dramatiq"}
        assert set(systems) == {"covey"} | peers - set(report["not_measured"])
        assert all(summary["figure"]["median"] > 0 for summary in systems.values())


@pytest.mark.cluster
def test_idle_writes_benchmark_reports_each_node(run: Bench) -> None:
    assert set(run("idle_writes.py", "--settle", "0", "--seconds", "0.2")) == {"n1", "n2", "n3"}


@pytest.mark.cluster
def test_headers_benchmark_measures_each_kind_of_header(run: Bench) -> None:
    report = run("headers.py", *SMALL)
    assert all(report["cpu"][f"covey, {kind} header"]["median"] > 0 for kind in ("no", "same", "distinct"))


@pytest.mark.cluster
def test_other_brokers_are_measured_or_reported_as_missing(run: Bench) -> None:
    report = run("bus.py", *SMALL, "--only", "events", "--systems", "nats,faststream,redis,redis-blocking,mosquitto")
    measured = report["rows"]["events"]["systems"]
    assert len(measured) + len(report["not_measured"]) == 5
    assert all("is not installed" in reason for reason in report["not_measured"].values()), report["not_measured"]


@pytest.mark.cluster
def test_short_soak_accounts_for_every_message(run: Bench) -> None:
    report = run("checks/soak.py", "--count", "30000", "--size", "16384", "--json")
    assert not report["problems"]
    assert sum(report["calls"].values()) == report["calls"]["answered"] == 9_000
    assert sum(report["published"].values()) == 12_000
    assert sum(report["readers"]["slow"]["missed"].values()) > 0, "the pause was too short to lose events"


@pytest.mark.cluster
def test_registry_benchmark_measures_covey_the_disk_and_etcd_if_installed(run: Bench) -> None:
    report = run("registry.py", "--rounds", "1", "--seconds", "0.5", "--servers", "1", "--keys", "200", "--json")
    assert all("is not installed" in reason for reason in report["not_measured"].values()), report["not_measured"]
    for row, figure in (("put", "p99"), ("puts", "rate"), ("linear", "rate"), ("stale", "rate")):
        systems = report["rows"][row]["systems"]
        assert set(systems) - {"disk"} == {"covey", "etcd"} - set(report["not_measured"])
        assert all(values[figure]["median"] > 0 for values in systems.values())
        assert systems["covey"]["cpu"]["median"] > 0 and systems["covey"]["switches"]["median"] > 0
    assert report["rows"]["put"]["ratios"]["disk"]["covey"]["median"] > 0


@pytest.mark.cluster
def test_queue_benchmark_adds_and_completes_jobs(run: Bench) -> None:
    report = run("queues.py", "--rounds", "1", "--jobs", "100", "--json")
    assert len(report) == 4
    assert all(row["covey rate"]["median"] > 0 for row in report.values())


@pytest.mark.cluster
def test_queue_benchmark_runs_isolated_jobs(run: Bench) -> None:
    report = run("queues.py", "--isolate", "1", "--rounds", "1", "--jobs", "50", "--json")
    assert report["isolated, 1 at once"]["covey rate"]["median"] > 0


@pytest.mark.cluster
def test_queue_pause_benchmark_stops_the_primary_without_a_failed_put(run: Bench) -> None:
    report = run("queue_pause.py", "--rounds", "1", "--json")["covey"]
    assert report["added"]["median"] > 0 and report["started"]["median"] > 0
    assert report["failed"]["max"] == 0


def test_latency_is_graded_downwards_and_throughput_upwards() -> None:
    grade = runpy.run_path(str(BENCH / "lib" / "rounds.py"))["grade"]
    expected = ["goal met", "floor met", "FLOOR MISSED"]
    assert [grade(value, floor=2, goal=1) for value in (1, 2, 2.1)] == expected
    assert [grade(value, floor=2, goal=4) for value in (4, 2, 1.9)] == expected


@pytest.mark.cluster
def test_leader_failover_benchmark_loses_no_write(run: Bench) -> None:
    report = run("leader_failover.py", "--kills", "1", "--every", "0.2", "--json")
    assert 0 < report["first"]["max"] <= report["every"]["max"]
    assert report["acknowledged"] > 0
    assert report["lost"] == {"linearizable": [], **{f"replica {number}": [] for number in (1, 2, 3)}}


@pytest.mark.cluster
def test_size_benchmark_finds_all_keys_after_a_restart(run: Bench) -> None:
    report = run("size.py", "--servers", "1", "--keys", "100", "--rounds", "1", "--json")
    assert report["there"] == 100
    assert report["start"]["median"] > 0
    assert report["memory"]["most"] > 1
    assert report["disk"]["last"] > 100 * 256


@pytest.mark.cluster
def test_pauses_benchmark_reads_during_every_phase(run: Bench, forked: None) -> None:
    report = run("registry_pauses.py", "--keys", "1500", "--systems", "covey", "--json")
    phases = report["results"]["covey"]
    assert list(phases) == ["load", "backup", "rebuild", "list", "delete"]
    assert all(result["reads"] > 0 and result["slowest"] >= result["p50"] > 0 for result in phases.values())


@pytest.mark.cluster
def test_liveness_benchmark_measures_detection_time(run: Bench) -> None:
    report = run(
        "liveness.py",
        "--nodes",
        "2",
        "--simulated",
        "30",
        "--kills",
        "1",
        "--seconds",
        "1",
        "--serf-port",
        "0",
        "--json",
    )
    (covey,) = report["covey"]
    assert 0 < covey["first"]["min"] <= covey["all"]["max"] and covey["messages"]["max"] > 0
    assert "disabled" in report["not_measured"]["serf"]
    assert report["simulated"][0]["10 % killed"]["removed"] == 3


@pytest.mark.cluster
def test_declared_resources_converge_and_a_second_apply_writes_nothing(run: Bench) -> None:
    report = run("declared.py", "--nodes=1", "--resources=40", "--rounds=1", f"--against={sys.executable}", "--json")
    for figure in ("define", "set", "unchanged"):
        assert min(report[figure]["median"], report[figure]["cpu"]["median"], report[figure]["cpu_ratio"]["median"]) > 0


@pytest.mark.cluster
def test_boot_benchmark_times_a_restart(run: Bench, forked: None) -> None:
    report = run("boot.py", "--nodes", "2", "--rounds", "1", "--isolation", "inline", "-o", "json")
    assert 0 < report["seconds"]["answers"]["min"] <= report["seconds"]["online"]["median"]
    assert len(report["rounds"]) == 1


@pytest.mark.cluster
def test_commands_benchmark_times_each_command_and_the_baseline(run: Bench) -> None:
    milliseconds = run("commands.py", "--rounds", "1", "--json")["ms"]
    assert {"import asyncio, zmq, click, msgspec", "registry get /app/a"} <= milliseconds.keys()
    assert min(milliseconds.values()) > 0


@pytest.mark.cluster
def test_dcm_benchmark_reports_move_time_and_idle_cost(run: Bench, forked: None) -> None:
    short_run = ("--moves", "1", "--settle", "0", "--idle", "1.2", "--starts", "1")
    report = run("dcm.py", "--isolation", "inline", *short_run, "--json")
    assert len(report["etcd"]["memory"]) == len(report["etcd"]["idle"]) == (3 if shutil.which("etcd") else 0)
    assert list(report["move"]["steps"]) == ["m1", "m2", "m3", "m4", "m5", "m6"]
    assert report["move"]["ms"]["median"] > 0
    assert report["memory"]["server"][""] > 1
    assert report["idle"]["client"][""]["share"] > 0 and report["start"]["median"] > 0
    assert set(report["met"]) == {"move", "memory", "client", "server", "start"}


@pytest.mark.cluster
def test_dcm_benchmark_compares_idle_nodes_with_another_installation(run: Bench, forked: None) -> None:
    short_run = ("--size", "2", "--settle", "0", "--idle", "5")  # CPU time is counted in ticks of 10 ms.
    compared = run("dcm.py", "--isolation", "inline", "--beside", sys.executable, *short_run, "--json")["compared"]
    assert all(compared[role][side]["share"] > 0 for role in ("primary", "client") for side in ("this", "other"))


@pytest.mark.cluster
def test_interrupted_operations_are_applied_fully_or_not_at_all(run: Bench) -> None:
    """`make long-test SUITE=crash-points` tests all steps, and test_cluster_move.py those of a move."""
    report = run("checks/dcm_crashes.py", "--only", "d12,u3,c3", "--json")
    ends = {point["step"]: point["end"] for point in report["points"]}
    assert ends == {"d12": "not applied", "u3": "applied", "c3": "applied"}


def test_resources_benchmark_times_listings_and_changes(run: Bench) -> None:
    report = run("resources.py", "--nodes", "1", "--resources", "20", "--rounds", "1", "--json")
    assert (report["nodes"], report["resources"]) == (1, 20)
    assert all(report[row][figure]["median"] > 0 for row, figure in (("list_ms", "program"), ("change_ms", "made")))


def test_networks_benchmark_times_ordering_and_recomputation(run: Bench) -> None:
    report = run("networks.py", "--addresses", "200", "--networks", "10")
    assert (report["addresses"], report["networks"]) == (200, 10)
    assert 0 < report["list_ms"]["median"] <= report["list_ms"]["p99"] and report["change_ms"] > 0


@pytest.mark.skipif(not can_build_line(), reason="needs root, iproute2, nftables and tun devices")
def test_slow_line_benchmark_counts_the_data_on_the_line(run: Bench) -> None:
    parts = run("slow_line.py", "--lines", "lan", "--seconds", "2", "--json")["lines"]["lan"]
    assert all(figures["line_bytes"] > 2_000_000 for (figures,) in parts["values"].values())
    assert all(figures["line_bytes"] > 4_500_000 for (figures,) in parts["snapshot"].values())
    assert all(parts["events"][system][0]["megabits"] > 0 for system in ("covey", "tcp"))


@pytest.mark.cluster
def test_packages_benchmark_ships_a_plugin_and_an_edit(run: Bench, forked: None) -> None:
    (report,) = run("packages.py", "--megabytes", "1", "--rounds", "1", "--json")["plugins"]
    assert report["first"]["slowest_lock_seconds"] > 0
    assert report["edit"]["median"] > 0
