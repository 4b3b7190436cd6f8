"""The units of examples/webapp under a real systemd, with the example's apps and with one that the test can hold up."""

import json
import shutil
import sys
from pathlib import Path
from typing import Any

import pytest
from support.nodes.systemd_shell import SystemdShell, systemd_shell
from support.waiting import block_until

__all__ = ["systemd_shell"]  # fixtures

pytestmark = pytest.mark.extended

ROOT = Path(__file__).resolve().parents[2]
EXAMPLE = ROOT / "examples" / "webapp"
STATE = "/var/lib/shop"
GATED = "shop@gated_app"

GATED_PERMISSIONS = "  gated: {users: [shop], services: [gated], queues: ['gated.*']}\n"


@pytest.fixture
def host(systemd_shell: SystemdShell, tmp_path: Path) -> SystemdShell:
    """A node on which the example is installed as its README says. The units log to `shop.log`."""
    host = systemd_shell
    host.run(f"useradd --system shop; mkdir /opt/shop; ln -s {sys.prefix} /opt/shop/venv")
    if not host.succeeds("setpriv --reuid=shop /opt/shop/venv/bin/python -P -c 'import covey'"):
        pytest.skip("other users cannot read this checkout")
    host.run(f"cp {EXAMPLE}/*.py {ROOT}/tests/support/gated_app.py /opt/shop")
    settings = f"[Service]\nEnvironment=COVEY_STATE=/run/covey\nStandardOutput=append:{tmp_path}/shop.log\n"
    for unit in EXAMPLE.glob("*.service"):
        host.add_units({unit.name: unit.read_text(), f"{unit.name}.d/test.conf": settings})
    host.start_node()
    (tmp_path / "shop.yaml").write_text((EXAMPLE / "shop.yaml").read_text() + GATED_PERMISSIONS)
    host.run("covey cluster apply shop.yaml")
    return host


def list_jobs(host: SystemdShell, queue: str) -> list[tuple[str, int]]:
    """Return the state of each job, and how many attempts it has had."""
    return [(job["state"], job["attempt"]) for job in call(host, f"covey-queue jobs queue={queue}")["jobs"]]


def call(host: SystemdShell, arguments: str) -> Any:
    return json.loads(host.run(f"covey call {arguments} -o json"))["data"]


def start_gated_app(host: SystemdShell) -> None:
    host.run(f"install -d -o shop -g shop {STATE}; touch {STATE}/start.open; systemctl start {GATED}")


def test_the_shop_takes_packs_and_mails_an_order(host: SystemdShell) -> None:
    pytest.importorskip("fastapi")
    if not shutil.which("curl"):
        pytest.skip("needs curl")
    host.run("covey registry put /app/shop/prices/apple 40 --json")
    host.run("systemctl start shop@warehouse shop@shop shop-web")
    block_until(lambda: host.succeeds("curl -s 127.0.0.1:8000"), "the web front end")
    order = json.dumps({"id": "a1", "item": "apple", "email": "ada@example.org"})
    assert host.run(f"curl -s --json '{order}' 127.0.0.1:8000/orders") == '{"price":40}'
    block_until(lambda: host.run("curl -s 127.0.0.1:8000/orders/a1") == '{"packed":"apple"}', "the parcel")
    block_until(lambda: host.succeeds(f"grep -r 'Subject: Order a1' {STATE}/outbox/new"), "the receipt")

    for unit in ("shop-web", "shop@shop", "shop@warehouse"):
        host.run(f"systemctl stop {unit}")
        assert host.show(unit, "ActiveState") == "inactive"  # An unclean exit would leave it failed.


def test_the_unit_is_active_only_once_the_app_serves(host: SystemdShell) -> None:
    host.run(f"systemctl stop covey; systemctl start --no-block {GATED}")
    block_until(lambda: host.succeeds("grep -q . shop.log"), "the warning that the app waits for its node")
    assert host.show(GATED, "ActiveState") == "activating"
    host.run("systemctl start covey")
    block_until(lambda: host.succeeds(f"test -s {STATE}/start.waiting"), "the lifespan")
    assert host.show(GATED, "ActiveState") == "activating"

    host.run(f"touch {STATE}/start.open; systemctl start {GATED}")
    assert call(host, "gated process_id") == int(host.show(GATED, "MainPID"))
    assert host.show(GATED, "NRestarts") == "0"


def test_a_stop_drains_an_isolated_job(host: SystemdShell) -> None:
    start_gated_app(host)
    assert host.show(GATED, "KillMode") == "control-group"  # The job's process gets SIGTERM too.
    host.run("covey queue put gated.isolated")
    block_until(lambda: host.succeeds(f"test -s {STATE}/job.waiting"), "the job")
    job_pid = host.run(f"cat {STATE}/job.waiting")
    assert job_pid != host.show(GATED, "MainPID")
    assert GATED in host.run(f"cat /proc/{job_pid}/cgroup")

    host.run(f"systemctl stop --no-block {GATED}")
    block_until(lambda: host.succeeds("grep -q 'stopping on SIGTERM' shop.log"), "the signal")
    assert list_jobs(host, "gated.isolated") == [("running", 1)]
    assert host.show(GATED, "SubState") == "stop-sigterm"

    host.run(f"touch {STATE}/job.open; systemctl stop {GATED}")
    assert list_jobs(host, "gated.isolated") == [("done", 1)]
    assert host.show(GATED, "ActiveState") == "inactive"
    assert not host.succeeds(f"test -e /proc/{job_pid}")


def test_an_app_is_restarted_when_hung_handlers_hold_all_its_slots(host: SystemdShell) -> None:
    start_gated_app(host)
    first_pid = host.show(GATED, "MainPID")
    for is_hanging in ("true", "true", "false"):
        host.run(f"covey queue put gated.hanging {is_hanging} --json")
    block_until(lambda: ("done", 1) in list_jobs(host, "gated.hanging"), "the job behind the hung ones")
    assert host.show(GATED, "NRestarts") == "1"
    assert not host.succeeds(f"test -e /proc/{first_pid}")
    assert "handlers that hang hold all slots" in host.run("cat shop.log")
