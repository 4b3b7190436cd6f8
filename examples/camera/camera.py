"""Publishes the frames of a simulated camera, 30 a second: python camera.py [COUNT]"""

import sys
import time

import covey
import numpy as np

FRAMES_PER_SECOND = 30
HEIGHT, WIDTH = 480, 640


def main(count: int) -> None:
    frame = np.empty((HEIGHT, WIDTH, 3), np.uint8)
    with covey.connect_sync() as bus:
        bus.publish("camera.state", "running")
        for number in range(count):
            frame.fill(number % 256)  # The buffer may be reused as soon as `publish` has returned.
            bus.publish("camera.frame", frame)
            time.sleep(1 / FRAMES_PER_SECOND)
        bus.publish("camera.state", "stopped")


if __name__ == "__main__":
    main(int(sys.argv[1]) if sys.argv[1:] else 300)
