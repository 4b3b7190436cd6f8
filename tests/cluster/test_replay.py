"""A recording is replayed to the program that it has recorded, by `covey tap play` and by the fixture `apps`."""

import json
import os
import shutil
import signal
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import covey
import psutil
import pytest
from covey.apps.testing import clear_node
from covey.testing import Apps, _node_of_apps, apps, run_covey, running_cluster  # noqa: F401
from pydantic import SecretStr

from tests.support.waiting import block_until

pytestmark = pytest.mark.xdist_group("replay")

EXAMPLE = Path(__file__).parents[2] / "examples/webapp"
COVEY = [sys.executable, "-P", "-m", "covey.cli"]
SHOP = [*COVEY, "run", "shop:app"]
PLAY = [*COVEY, "tap", "play", "shop.pcapng"]


def order(id: str, item: str) -> dict[str, str]:
    return {"id": id, "item": item, "email": "ada@example.org"}


@pytest.fixture(scope="module")
def recorded(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """A directory with the shop example, its prices, and a recording of three calls and another program's order."""
    directory = tmp_path_factory.mktemp("recorded")
    for name in ("shop.py", "orders.py"):
        shutil.copy(EXAMPLE / name, directory)
    with running_cluster() as cluster, covey.connect_sync(cluster[1].state) as bus:
        node = cluster[1]
        for item, price in (("pear", 1), ("apple", 40), ("pear", 55)):
            bus.registry.put(f"/app/shop/prices/{item}", price)
        with subprocess.Popen(SHOP, cwd=directory, env=node.environment) as shop:
            try:
                bus.wait_for_service("shop", timeout=60)
                assert bus.call("shop", "place", order=order("a1", "apple")) == 40
                with pytest.raises(covey.KeyNotFound):
                    bus.call("shop", "place", order=order("a2", "plum"))
                assert bus.call("shop", "place", order=order("a3", "pear")) == 55
                bus.publish("order.placed", order("b1", "pear"), durable=True)
                block_until(lambda: count_receipts(directory) == 3, "the receipts")
            finally:
                shop.terminate()
        assert node.covey("tap", "snap", str(directory / "shop.pcapng")).code == 0
        assert node.covey("registry", "export", str(directory / "prices.yaml")).code == 0
    shutil.rmtree(directory / "outbox")
    return directory


@pytest.fixture
def directory(recorded: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Path]:
    """A copy of `recorded` as the working directory. No file and no process of a replay may remain."""
    shutil.copytree(recorded, tmp_path, dirs_exist_ok=True)
    monkeypatch.chdir(tmp_path)
    with tempfile.TemporaryDirectory(dir="/tmp") as temporary:
        monkeypatch.setenv("TMPDIR", temporary)
        monkeypatch.setenv("COVEY_STATE", str(tmp_path / "no-such-node"))
        yield tmp_path
        assert not list(Path(temporary).iterdir())
        processes = psutil.process_iter(["cwd"])
        assert not [each for each in processes if each.info["cwd"] == str(tmp_path) and each.pid != os.getpid()]


def count_receipts(directory: Path) -> int:
    return len(list(directory.glob("outbox/new/*")))


def play(*words: str) -> subprocess.CompletedProcess[str]:
    return subprocess.run([*PLAY, *words], capture_output=True, text=True, timeout=100, check=False)


def replay_shop() -> subprocess.CompletedProcess[str]:
    return play("--calls", "--import", "prices.yaml", "--", *SHOP)


@pytest.mark.extended
def test_the_shop_replays_twice_without_a_difference_and_a_change_is_named(directory: Path) -> None:
    for run in (1, 2):
        result = replay_shop()
        assert (result.returncode, result.stdout) == (0, ""), result.stderr
        assert "calls: 3 repeated, 0 different, 0 skipped; jobs: 0; events: 1" in result.stderr
        assert count_receipts(directory) == 3 * run
    shop = directory / "shop.py"
    shop.write_text(shop.read_text().replace("return price.value_as(int)", "return min(price.value_as(int), 50)"))
    result = replay_shop()
    assert result.returncode == 1, result.stderr
    (difference,) = map(json.loads, result.stdout.splitlines())
    assert (difference["call"], difference["arguments"]) == ("shop.place", {"order": order("a3", "pear")})
    assert (difference["recorded"], difference["replayed"]) == ({"reply": 55}, {"reply": 50})


@pytest.mark.extended
def test_without_calls_an_app_gets_all_durable_events_and_is_stopped(directory: Path) -> None:
    result = play("--speed", "100x", "--", *SHOP)
    assert (result.returncode, count_receipts(directory)) == (0, 3), result.stderr


@pytest.mark.extended
def test_a_program_that_crashes_is_reported(directory: Path) -> None:
    result = play("--calls", "--", "sh", "-c", "sleep 600 & exit 3")
    assert result.returncode == 1
    assert "sh exited with code 3 before the end of the replay" in result.stdout + result.stderr


@pytest.mark.extended
def test_an_interrupted_replay_leaves_nothing_behind(directory: Path) -> None:
    with subprocess.Popen([*PLAY, "--", "sh", "-c", "sleep 600 & touch started; wait"]) as tap:
        try:
            block_until((directory / "started").exists, "the program's start")
        finally:
            tap.send_signal(signal.SIGINT)
    assert tap.returncode == 130


VISITOR = """
import covey
with covey.connect_sync() as bus:
    bus.call("desk", "greet", name="ada")
    bus.call("desk", "log_in", password="s3cret")
    bus.queue("letters").put("direct")
    bus.publish("desk.written", "outside")
"""


def make_desk(greeting: str, seen: list[Any]) -> covey.App:
    """Return an app that sends a call, an event and a job to itself, from several connections."""
    app = covey.App("desk")

    @app.method
    def greet(name: str, bus: covey.SyncConnection) -> dict[str, Any]:
        bus.queue("letters").put(bus.call("desk", "shout", text=name))
        return {"text": f"{greeting} {name}", "more": [{"id": os.urandom(8).hex()}]}

    @app.method
    async def shout(text: str) -> str:
        seen.append(("shout", text))
        return text.upper()

    @app.method
    async def log_in(password: SecretStr) -> None:
        seen.append(("log_in",))

    @app.job("letters")
    async def write(text: str, bus: covey.Connection) -> None:
        seen.append(("job", text))
        await bus.publish("desk.written", text)

    @app.event("desk.written")
    async def note(text: str) -> None:
        seen.append(("event", text))

    return app


def test_the_fixture_repeats_what_others_have_sent_and_names_a_difference(apps: Apps, tmp_path: Path) -> None:  # noqa: F811
    file = tmp_path / "desk.pcapng"
    recorded: list[Any] = []
    apps.start(make_desk("Hello", recorded))
    subprocess.run([sys.executable, "-c", VISITOR], check=True)
    apps.wait_until_idle()
    apps.stop()
    assert run_covey(["tap", "snap", str(file.absolute())], os.environ).code == 0
    clear_node(apps.bus)

    replayed: list[Any] = []
    apps.start(make_desk("Hello", replayed))
    with pytest.warns(RuntimeWarning, match=r"1 repeated, 0 different, 1 skipped \(1 redacted\); jobs: 1; events: 1"):
        apps.replay(file, ignore="id")
    assert sorted([*replayed, ("log_in",)]) == sorted(recorded)
    apps.stop()

    apps.start(make_desk("Bye", []))
    with pytest.raises(AssertionError, match=r'(?s)desk.greet differs in reply.text\n.*"ada".*Hello ada.*Bye ada'):
        apps.replay(file, ignore="id")


@pytest.fixture
def new_apps(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Apps]:
    """Like `apps`, on a node whose flight recorder has nothing of other tests."""
    monkeypatch.chdir(tmp_path)
    with running_cluster() as cluster, covey.connect_sync(cluster[1].state) as bus:
        monkeypatch.setenv("COVEY_STATE", str(cluster[1].state))
        started = Apps(bus)
        yield started
        started.stop()


def record(apps: Apps, app: covey.App, traffic: str, file: Path) -> None:  # noqa: F811
    """Record another process's `traffic` to an app."""
    apps.start(app)
    subprocess.run([sys.executable, "-c", f"import covey\nwith covey.connect_sync() as bus:\n {traffic}"], check=True)
    apps.wait_until_idle()
    apps.stop()
    assert run_covey(["tap", "snap", str(file.absolute())], os.environ).code == 0
    clear_node(apps.bus)


def load_app(source: str) -> covey.App:
    names: dict[str, Any] = {}
    exec(compile(source, "changed.py", "exec", dont_inherit=True), names)
    return names["app"]


TILL = """
import covey, os
from pydantic import SecretStr
app = covey.App("till")

@app.method
async def refund() -> None:
    raise ValueError("too late")

@app.method
async def token() -> dict:
    return {"token": "s3cret-token", "meta": {"ref": os.urandom(8).hex()}}
"""

TILL_TRAFFIC = """bus.call("till", "token")
 try: bus.call("till", "refund")
 except covey.CoveyError: pass"""


@pytest.mark.extended
def test_a_moved_exception_and_an_ignored_path_do_not_differ_and_secrets_are_hidden(new_apps: Apps) -> None:
    def replay(source: str) -> None:
        new_apps.start(load_app(source))
        try:
            new_apps.replay("till.pcapng", ignore="reply.meta.ref")
        finally:
            new_apps.stop()

    record(new_apps, load_app(TILL), TILL_TRAFFIC, Path("till.pcapng"))
    replay(f"# A comment.\n{TILL}")
    for old, new in (("ValueError", "OSError"), ("too late", "too early")):
        with pytest.raises(AssertionError, match=r"till.refund differs in error.message"):
            replay(TILL.replace(old, new))
    with pytest.raises(AssertionError, match=r'till.token differs in reply.pin\n(?s:.*)"pin": "<redacted>"') as raised:
        replay(TILL.replace('"s3cret-token"', 'SecretStr("s3cret-token"), "pin": SecretStr("q7")'))
    assert "s3cret" not in str(raised.value)
    assert '"q7"' not in str(raised.value)


CHAIN = """
import covey, os
app = covey.App("chain")

def handle(name):
    print(name, flush=True)
    if os.environ.get("BROKEN") == name:
        raise RuntimeError("broken")

@app.event("chain.paid", queue="paid")
async def paid(id: str, bus: covey.Connection) -> None:
    await bus.queue("pack").put(id)

@app.job("pack", attempts=1)
async def pack(id: str, bus: covey.Connection) -> None:
    handle("pack")
    await bus.publish("chain.shipped", id)

@app.event("chain.shipped")
async def shipped(id: str) -> None:
    handle("shipped")

@app.job("vault")
async def store(body: str) -> None:
    pass
"""

CHAIN_TRAFFIC = """bus.publish("chain.paid", "a1", durable=True)
 from pydantic import SecretStr
 bus.queue("vault").put(SecretStr("s3cret"))"""


@pytest.mark.extended
def test_events_are_replayed_once_beside_a_redacted_job_and_a_failure_gives_exit_code_1(new_apps: Apps) -> None:
    def play_chain(*options: str, broken: str = "") -> subprocess.CompletedProcess[str]:
        return play(*options, "--speed", "1000x", "--", "env", f"BROKEN={broken}", *COVEY, "run", "chain:app")

    record(new_apps, load_app(CHAIN), CHAIN_TRAFFIC, Path("shop.pcapng"))
    Path("chain.py").write_text(CHAIN)
    result = play_chain()
    assert (result.returncode, result.stdout) == (0, "pack\nshipped\n"), result.stderr
    result = play_chain("--calls")
    assert (result.returncode, result.stdout) == (0, "pack\nshipped\n"), result.stderr
    assert "0 different, 0 skipped; jobs: 0, and 1 skipped (1 redacted); events: 1" in result.stderr
    for broken, text in (("pack", "of 'pack' has failed"), ("shipped", "a handler of 'chain.shipped' has failed")):
        result = play_chain("--calls", broken=broken)
        assert (result.returncode, text in result.stderr) == (1, True), result.stderr


MILL = """
import asyncio, covey, os, time
app = covey.App("mill")
attempts = []
state = {}

def fail_if(name):
    if name in os.environ.get("BROKEN", "").split():
        raise RuntimeError(f"{name} is broken")

@app.job("grind")
async def grind(grain: str, bus: covey.Connection) -> None:
    attempts.append(grain)
    if grain == "stone":
        raise ValueError("too hard")
    if grain == "wet" and attempts.count(grain) == 1:
        raise ValueError("not dry")
    if grain == "wet" and os.environ.get("BROKEN") == "never-dry":
        raise ValueError("not dry")
    if grain == "rye" and attempts.count(grain) == 1:
        fail_if("once")
    if grain == "rye" and os.environ.get("BROKEN") == "later":
        raise covey.Retry(after=3600)
    if grain == "rye":
        fail_if("job")

@app.event("mill.paid", queue="paid")
async def paid(id: str, bus: covey.Connection) -> None:
    fail_if("durable")
    await bus.queue("grind").put("stone")
    await bus.queue("grind").put("tomorrow", delay=86400)

@app.event("mill.wind")
def wind(speed: int) -> None:
    if speed > 9:
        raise ValueError("a storm")
    end = time.thread_time() + float(os.environ.get("WORK", "0"))
    while time.thread_time() < end:
        pass
    state["wind"] = speed

@app.method
async def speed() -> int | None:
    return state.get("wind")

@app.method
async def ring() -> None:
    fail_if("one-way")

@app.method
async def sacks(count: int):
    for number in range(count + (os.environ.get("BROKEN") == "longer")):
        yield number
    fail_if("stream")
"""


@pytest.fixture(scope="module")
def recorded_mill(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """A directory with the mill, and a recording of two nodes. The mill ran on the second, and had some failures."""
    directory = tmp_path_factory.mktemp("mill")
    (directory / "mill.py").write_text(MILL)
    with (
        running_cluster(2) as cluster,
        covey.connect_sync(cluster[1].state) as bus,
        subprocess.Popen([*COVEY, "run", "mill:app"], cwd=directory, env=cluster[2].environment) as mill,
    ):
        try:
            bus.wait_for_service("mill", node=2, timeout=60)
            bus.publish("mill.paid", "a1", durable=True)
            for grain in ("rye", "wet"):
                bus.queue("grind").put(grain).result(timeout=60)
            bus.publish("mill.wind", 12)
            bus.publish("mill.wind", 3)
            with bus.stream("mill", "sacks", count=3, node=2) as sacks:
                assert list(sacks) == [0, 1, 2]
            with bus.stream("mill", "sacks", count=10**9, node=2) as sacks:
                next(iter(sacks))
            bus.send("mill", "ring", node=2)
            assert bus.call("mill", "speed", node=2) == 3
        finally:
            mill.terminate()
            mill.wait()
        assert cluster[1].covey("tap", "snap", str(directory / "mill.pcapng"), "--node", "all").code == 0
    return directory


def play_mill(directory: Path, *variables: str) -> subprocess.CompletedProcess[str]:
    command = [*COVEY, "tap", "play", "mill.pcapng", "--calls", "--", "env", *variables, *COVEY, "run", "mill:app"]
    return subprocess.run(command, cwd=directory, capture_output=True, text=True, timeout=200, check=False)


@pytest.mark.extended
def test_a_recording_of_two_nodes_passes_with_its_own_failures_and_a_slower_handler(recorded_mill: Path) -> None:
    result = play_mill(recorded_mill, "WORK=1", "BROKEN=later")
    assert (result.returncode, result.stdout) == (0, ""), result.stderr
    counts = "calls: 3 repeated, 0 different, 1 skipped (1 closed early); jobs: 2; events: 3; failures: 0 new, 3 as"
    assert counts in result.stderr


@pytest.mark.extended
def test_the_command_fails_for_a_job_that_has_attempts_left(recorded_mill: Path) -> None:
    result = play_mill(recorded_mill, "BROKEN=job durable")
    assert result.returncode == 1, result.stderr
    assert "of 'grind' has failed: RuntimeError: job is broken" in result.stderr
    assert "of 'paid' has failed: RuntimeError: durable is broken" in result.stderr


@pytest.mark.extended
@pytest.mark.parametrize(
    ("broken", "text"),
    [
        ("once", "of 'grind' has failed: RuntimeError: once is broken"),
        ("never-dry", "of 'grind' has failed: ValueError: not dry"),
        ("one-way", "a handler of 'mill.ring' has failed"),
        ("longer", "mill.sacks/stream differs in reply.items"),
        ("stream", "mill.sacks/stream differs in its outcome"),
    ],
)
def test_the_fixture_fails_only_for_what_the_recording_lacks(
    recorded_mill: Path,
    apps: Apps,  # noqa: F811
    monkeypatch: pytest.MonkeyPatch,
    broken: str,
    text: str,
) -> None:
    monkeypatch.setenv("BROKEN", broken)
    apps.start(load_app(MILL))
    with pytest.raises(AssertionError, match=text) as raised:
        apps.replay(recorded_mill / "mill.pcapng")
    assert "too hard" not in str(raised.value)
    assert "a storm" not in str(raised.value)


@pytest.mark.extended
def test_the_fixture_passes_with_recorded_failures_and_refuses_events_for_nobody(
    recorded_mill: Path,
    apps: Apps,  # noqa: F811
) -> None:
    async def ignore(body: object) -> None:
        pass

    other = covey.App("other")
    other.event("other.topic")(ignore)
    apps.start(other)
    with pytest.raises(covey.Refused, match="no call, job or event"):
        apps.replay(recorded_mill / "mill.pcapng")
    apps.start(load_app(MILL))
    with pytest.warns(RuntimeWarning, match="failures: 0 new, 3 as recorded"):
        apps.replay(recorded_mill / "mill.pcapng")
