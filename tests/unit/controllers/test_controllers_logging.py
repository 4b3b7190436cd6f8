"""A controller that configures logging does not cut itself off from the node's log."""

import json
import subprocess
import sys
from pathlib import Path

import pytest

PROGRAM = """\
import asyncio, logging, logging.config, pathlib, sys
from covey.components.daemon.process import child, printed_output
from covey.controllers.runtime.executor import Executor
from covey.plugins.tracebacks import PluginRoot

own = logging.getLogger("plugin")

async def main():
    await Executor("plugin", PluginRoot("plugin")).call(lambda: {configure}, deadline=60)
    own.warning("logged")
    print("printed")
    logging.getLogger("covey.controllers").info("from covey")

child.set_up_logging("plugin", pathlib.Path(sys.argv[1]))
with printed_output.redirect_to_log():
    asyncio.run(main())
"""


@pytest.mark.slow
@pytest.mark.parametrize(
    "configure",
    ["logging.basicConfig(force=True, level=logging.WARNING)", "logging.config.dictConfig({'version': 1})"],
    ids=["basicConfig", "dictConfig"],
)
def test_each_line_reaches_the_log_once(configure: str, tmp_path: Path) -> None:
    log = tmp_path / "node.log"
    subprocess.run([sys.executable, "-c", PROGRAM.format(configure=configure), log], check=True, capture_output=True)
    assert [json.loads(line)["message"] for line in log.read_text().splitlines()] == ["logged", "printed", "from covey"]
