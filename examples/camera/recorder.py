"""Saves every frame until the camera stops, and fails if it has lost one: python recorder.py DIRECTORY"""

import sys
from pathlib import Path

import covey
import numpy as np


def main(directory: Path) -> None:
    directory.mkdir(parents=True)
    count = 0
    with covey.connect_sync() as bus, bus.subscribe("camera.*", node="all") as events:
        print("recording", flush=True)
        for event in events:
            if event.welcome:  # It was published before the recording began.
                continue
            if event.topic == "camera.frame":
                np.save(directory / f"{count:06}.npy", event.body)
                count += 1
            elif event.body == "stopped":
                break
        if events.missed:
            sys.exit(f"recorded {count} frames, but lost {events.missed} events")
    print(f"recorded {count} frames")


if __name__ == "__main__":
    main(Path(sys.argv[1]))
