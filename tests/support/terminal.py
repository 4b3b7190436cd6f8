"""Runs a `covey` command with a real terminal as its standard output."""

import fcntl
import os
import select
import struct
import subprocess
import sys
import termios
from collections.abc import Iterator
from contextlib import contextmanager

PATIENCE_SECONDS = 60.0


class Terminal:
    """What a process has printed on its terminal."""

    def __init__(self, process: subprocess.Popen[str], screen: int) -> None:
        self.process = process
        self._screen = screen
        self._output = b""

    def read_until(self, text: str) -> None:
        while text.encode() not in self._output:
            assert self._read(), f"the output ended without {text!r}: {self._output!r}"

    def read_to_end(self) -> str:
        """Wait for the process to exit, and return all its output."""
        while self._read():
            pass
        self.process.wait(PATIENCE_SECONDS)
        return self._output.decode()

    def _read(self) -> bool:
        readable, _, _ = select.select([self._screen], [], [], PATIENCE_SECONDS)
        assert readable, f"nothing follows {self._output!r}"
        try:
            chunk = os.read(self._screen, 65536)
        except OSError:  # The end of a terminal's output is EIO.
            return False
        self._output += chunk
        return bool(chunk)


@contextmanager
def covey_on_terminal(*words: str, width: int = 80) -> Iterator[Terminal]:
    """Start `covey WORDS`, with standard error in a pipe."""
    screen, device = os.openpty()
    fcntl.ioctl(device, termios.TIOCSWINSZ, struct.pack("HHHH", 24, width, 0, 0))
    environment = {name: value for name, value in os.environ.items() if name != "COLUMNS"}
    command = [sys.executable, "-m", "covey.cli", *words]
    with subprocess.Popen(command, stdout=device, stderr=subprocess.PIPE, env=environment, text=True) as process:
        os.close(device)
        try:
            yield Terminal(process, screen)
        finally:
            process.kill()
            os.close(screen)
