"""The process that inspects a plugin ends with its node."""

import subprocess
import sys
from pathlib import Path

import pytest

PLUGIN = """
import os, signal, time

def kill_node(request: int) -> int:
    os.kill(request, signal.SIGKILL)
    time.sleep(10)
    print("outlived the node", flush=True)
"""

NODE = """
import asyncio, os, plugin
from covey.components.dcm.plugins.inspector import call_in_new_process

asyncio.run(call_in_new_process(plugin.kill_node, os.getpid()))
"""


@pytest.mark.slow
def test_an_inspection_does_not_outlive_a_killed_node(tmp_path: Path) -> None:
    (tmp_path / "plugin.py").write_text(PLUGIN)
    node = subprocess.run([sys.executable, "-c", NODE], cwd=tmp_path, capture_output=True, timeout=60, check=False)
    assert (node.returncode, node.stderr) == (-9, b"")
