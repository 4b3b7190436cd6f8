"""A blocking mirror in forked children, against a real daemon."""

import subprocess
import sys
from collections.abc import Callable

import pytest
from covey.testing import Cluster

pytestmark = pytest.mark.cluster

PROGRAM = """\
import os, sys, time
from concurrent.futures import ThreadPoolExecutor
import covey

def wait_until(condition):
    while not condition():
        time.sleep(0.01)

def step(*report):
    print(*report, flush=True)
    input()

with covey.connect_sync(sys.argv[1]) as bus, bus.registry.mirror("/app/limits/", int) as limits:
    if not os.fork():
        step("forked")
        with ThreadPoolExecutor(4) as threads:
            print(*threads.map(limits.get, "aaaa"), limits.is_current)
        bus.registry.put("/app/limits/a", 3)
        wait_until(lambda: limits["a"] == 3)
        sys.exit()
    os.wait()
    wait_until(lambda: limits["a"] == 3)
    step("the parent follows")
    if not os.fork():
        step(limits["a"], limits.is_current)
        wait_until(lambda: limits["a"] == 4)
        print(limits.is_current)
        sys.exit()
    os.wait()
"""


def test_a_child_loads_the_values_again_and_keeps_them_if_the_node_is_down(cluster: Callable[..., Cluster]) -> None:
    (node,) = nodes = cluster(1, isolation="inline")
    node.call("registry", "put", key="/app/limits/a", value=1)
    command = ["timeout", "100", sys.executable, "-c", PROGRAM, str(node.state)]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as program:

        def resume() -> str:
            print(file=program.stdin, flush=True)
            return program.stdout.readline()

        assert program.stdout.readline() == "forked\n"
        node.call("registry", "put", key="/app/limits/a", value=2)
        assert resume() == "2 2 2 2 True\n"
        assert program.stdout.readline() == "the parent follows\n"
        assert node.stop() == 0
        assert resume() == "3 False\n"
        node.start()
        nodes.wait_ready()
        node.call("registry", "put", key="/app/limits/a", value=4)
        assert resume() == "True\n"
    assert program.returncode == 0
