"""examples/camera: the recorder gets every frame, and the viewer ends with the newest, also if it starts late."""

import os
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest
from covey import testing

pytestmark = pytest.mark.cluster

EXAMPLE = Path(__file__).resolve().parents[2] / "examples" / "camera"
FRAME_COUNT = 12
VIEWER = ("-c", "import viewer; viewer.app.run()")


@contextmanager
def running(node: testing.Node, *arguments: str) -> Iterator[subprocess.Popen[str]]:
    environment = os.environ | {"COVEY_STATE": str(node.state)}
    command = [sys.executable, "-B", *arguments]
    with subprocess.Popen(command, env=environment, cwd=EXAMPLE, stdout=subprocess.PIPE, text=True) as process:
        try:
            yield process
        finally:
            process.kill()


def test_the_recorder_gets_every_frame_and_the_viewer_the_newest(tmp_path: Path) -> None:
    import numpy as np

    end = {"the camera is stopped\n", f"frame {FRAME_COUNT}: brightness {FRAME_COUNT - 1}\n"}
    with testing.running_cluster() as nodes, running(nodes[1], "recorder.py", str(tmp_path / "frames")) as recorder:
        assert recorder.stdout.readline() == "recording\n"
        with running(nodes[1], *VIEWER) as viewer, running(nodes[1], "camera.py", str(FRAME_COUNT)) as camera:
            assert camera.wait() == 0
            shown = set()
            while not shown >= end:
                shown.add(line := viewer.stdout.readline())
                assert line
        assert recorder.communicate()[0] == f"recorded {FRAME_COUNT} frames\n"
        with running(nodes[1], *VIEWER) as late_viewer:
            assert {late_viewer.stdout.readline() for _ in end} == end
    frames = [np.load(path) for path in sorted((tmp_path / "frames").iterdir())]
    assert [(frame.shape, frame.min(), frame.max()) for frame in frames] == [
        ((480, 640, 3), number, number) for number in range(FRAME_COUNT)
    ]
