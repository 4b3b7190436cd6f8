"""Wheels of a small app, and ways to run them on real nodes."""

import pwd
import threading
from contextlib import contextmanager

import covey
import psutil
import yaml

from support.packages import make_wheel

USER = "nobody" if psutil.Process().uids().effective == 0 else pwd.getpwuid(psutil.Process().uids().effective).pw_name
"""The user that the tests' apps run as. Only root can choose another than its own."""

SOURCE = """\
import asyncio, os, subprocess, sys
import click, covey

app = covey.App("shop")
{on_import}

@app.method
async def version():
    await asyncio.sleep(0.02)
    return {version!r}

@app.method
def describe():
    umask = os.umask(0)
    os.umask(umask)
    ids = dict(pid=os.getpid(), uid=os.getuid(), groups=os.getgroups(), umask=umask)
    return dict(ids, environment=dict(os.environ), click=click.OWN, directory=os.getcwd())

@app.method
def start_daemon():
    return subprocess.Popen(["/bin/sleep", "600"], start_new_session=True, env={{}}).pid

@app.method
async def slow(seconds: float):
    print("slow has begun")
    await asyncio.sleep(seconds)
    return "finished"
"""


def make_app(directory, version, on_import=""):
    """Return the wheel of an app that has its own click, with which covey's command line would not start."""
    files = {"shop.py": SOURCE.format(version=version, on_import=on_import), "click/__init__.py": "OWN = True\n"}
    return make_wheel(directory, "shop", version, files)


def start_nodes(nodes, count=1, **options):
    """Return a cluster of the fixture `nodes` that `USER` can reach."""
    cluster = nodes(count, **options)
    cluster.folder.chmod(0o711)
    cluster.up()
    return cluster


def write_file(directory, wheel, **values):
    """Write a cluster file with the app `shop`, and return its path. A value of None is left out."""
    values = {"Name": "shop", "Package": {"source": str(wheel)}, "Run": "shop:app", "User": USER} | values
    values = {name: value for name, value in values.items() if value is not None}
    sections = {
        "applications": {"shop": {"users": [USER], "services": ["shop"]}},
        "resources": {"shop": {"class": "App", "values": values}},
    }
    path = directory / "cluster.yaml"
    path.write_text(yaml.safe_dump({"covey": 1, **sections}))
    return str(path)


def deploy(node, directory, wheel, **values):
    """Apply such a file, and return the command's result once its rollout has ended."""
    return node.covey("cluster", "apply", write_file(directory, wheel, **values), "--yes", "--wait", timeout=200)


def read_app(node):
    """Return the attributes of a node's app, or an empty mapping."""
    result = node.covey("resource", "ls", "App", "--node", str(node.number), "-o", "json")
    rows = result.data if result.code == 0 else []
    return rows[0]["attributes"] if rows else {}


def ask_app(node, method, **arguments):
    """Call the app, and return None if that fails."""
    try:
        return node.call("shop", method, **arguments)
    except covey.CoveyError:
        return None


def is_running(pid):
    try:
        return psutil.Process(pid).status() != psutil.STATUS_ZOMBIE
    except psutil.NoSuchProcess:
        return False


@contextmanager
def steady_calls(node):
    """Call `version` without a pause, and yield the list of the results and the errors."""
    outcomes, stop = [], threading.Event()

    def call():
        with covey.connect_sync(node.state) as bus:
            while not stop.is_set():
                try:
                    outcomes.append(bus.call("shop", "version", timeout=30))
                except covey.CoveyError as error:
                    outcomes.append(error)
                    stop.wait(0.05)

    thread = threading.Thread(target=call)
    thread.start()
    try:
        yield outcomes
    finally:
        stop.set()
        thread.join()
