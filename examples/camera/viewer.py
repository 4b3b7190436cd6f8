"""Shows the camera's state and its newest frame, five times a second: covey run viewer:app"""

import time

import covey
import numpy as np
from numpy.typing import NDArray

DRAWING_SECONDS = 0.2

app = covey.App("viewer")


@app.event("camera.state", retained=True)
def show_state(state: str) -> None:
    print(f"the camera is {state}", flush=True)


@app.event("camera.frame", latest=True, retained=True)
def show_frame(frame: NDArray[np.uint8], event: covey.Event) -> None:
    print(f"frame {event.sequence}: brightness {frame.mean():.0f}", flush=True)
    time.sleep(DRAWING_SECONDS)
