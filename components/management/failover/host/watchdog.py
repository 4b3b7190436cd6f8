"""A Linux watchdog device, fed only while its next reset would come before any lease of an active service expires."""

import errno
import fcntl
import logging
import os
import stat
import struct
from contextlib import suppress
from pathlib import Path

import covey

log = logging.getLogger("covey.failover.guard")

# From linux/watchdog.h.
WDIOC_GETSUPPORT = 0x80285700
WDIOC_SETTIMEOUT = 0xC0045706
WDIOC_GETTIMEOUT = 0x80045707
WDIOF_SETTIMEOUT = 0x0080
WDIOF_MAGICCLOSE = 0x0100

LEGACY_DEVICE = (10, 130)
"""The numbers of /dev/watchdog, which is another name for watchdog0."""

SYSFS = Path("/sys")

FEED_INTERVAL_SECONDS = 0.25
"""Seconds between keep-alives."""

_NO_MAGIC_CLOSE = "its driver stops the timer when the guard is killed"


def inspect_watchdog(path: str) -> str:
    """Return why a device does not protect this host, or "". It is not opened, since that would start its timer."""
    try:
        device = Path(path).stat()
    except OSError as error:
        return f"{path} cannot be used: {error.strerror}"
    if not stat.S_ISCHR(device.st_mode):
        return f"{path} is not a device, so it resets nothing"
    if not os.access(path, os.W_OK):
        return f"{path} cannot be opened by the daemon's user"
    if _read_attribute(device, "nowayout") == "1":
        return f"{path} cannot be used: its driver has nowayout set"
    options = _read_attribute(device, "options")
    return f"{path}: {_NO_MAGIC_CLOSE}" if options and not int(options, 16) & WDIOF_MAGICCLOSE else ""


def is_watchdog_running(path: str) -> bool:
    """Return whether a program has started the timer. Only one can open the device. Without sysfs, return False."""
    try:
        device = Path(path).stat()
    except OSError:
        return False
    return stat.S_ISCHR(device.st_mode) and _read_attribute(device, "state") == "active"


def _read_attribute(device: os.stat_result, name: str) -> str:
    numbers = os.major(device.st_rdev), os.minor(device.st_rdev)
    directory = "class/watchdog/watchdog0" if numbers == LEGACY_DEVICE else "dev/char/{}:{}".format(*numbers)
    with suppress(OSError):
        return (SYSFS / directory / name).read_text().strip()
    return ""


class Watchdog:
    """Armed while a service is active under a lock. `problem` is a weakness that opening the device has shown."""

    def __init__(self) -> None:
        self.problem = ""
        self._descriptor: int | None = None
        self._requested = self._timeout = 0

    @property
    def armed(self) -> bool:
        """Whether the host is reset unless `feed` is called."""
        return self._descriptor is not None

    def arm(self, path: str, limit: float) -> None:
        """Start the timer with a timeout of at most `limit` seconds, or shorten it to that. Raises Failed."""
        seconds = int(limit)
        was_armed = self.armed
        if was_armed and self._requested <= seconds:
            return
        try:
            if self._descriptor is None:
                if _read_attribute(Path(path).stat(), "nowayout") == "1":
                    raise OSError(
                        errno.EINVAL, "its driver has nowayout set, so stopping a service would reset the host"
                    )
                self._descriptor = os.open(path, os.O_WRONLY | os.O_APPEND | os.O_NONBLOCK | os.O_CLOEXEC)
            self._timeout = self._configure(self._descriptor, path, seconds)
            if self._timeout > limit:
                raise OSError(errno.EINVAL, f"its timeout of {self._timeout} s exceeds the service's stop_timeout")
        except OSError as error:
            if not was_armed:
                self.disarm()
            raise covey.Failed(f"the watchdog {path} cannot be used: {error.strerror}") from None
        self._requested = seconds

    def feed(self, now: float, expires: float) -> None:
        """Postpone the reset, unless that would put it after `expires`."""
        if now + self._timeout <= expires:
            self._write(b".")

    def disarm(self) -> None:
        """Stop the timer with the kernel's "magic close"."""
        if self._descriptor is not None:
            self._write(b"V")
            os.close(self._descriptor)
            self._descriptor = None

    def _configure(self, descriptor: int, path: str, seconds: int) -> int:
        """Return the timeout that the driver uses. `inspect_watchdog` reports a file that is not a device."""
        if not stat.S_ISCHR(os.fstat(descriptor).st_mode):
            return seconds
        (options,) = struct.unpack_from("I", fcntl.ioctl(descriptor, WDIOC_GETSUPPORT, bytes(40)))
        self.problem = "" if options & WDIOF_MAGICCLOSE else f"{path}: {_NO_MAGIC_CLOSE}"
        request = WDIOC_SETTIMEOUT if options & WDIOF_SETTIMEOUT else WDIOC_GETTIMEOUT
        while True:
            try:
                return int(struct.unpack("i", fcntl.ioctl(descriptor, request, struct.pack("i", seconds)))[0])
            except OSError as error:
                if error.errno != errno.EINVAL or seconds <= 1:
                    raise
                seconds //= 2  # The driver does not say what its maximum is.

    def _write(self, data: bytes) -> None:
        try:
            if self._descriptor is not None:
                os.write(self._descriptor, data)
        except OSError as error:  # The timer runs out, which is the safe outcome.
            log.warning("cannot write to the watchdog, which may reset this host: %s", error)
