"""Delays packets, because not every kernel has netem: `delay.py DEVICE...`.

A packet that is routed into one of these tun devices comes back out of it later. Each line of the standard input
sets the delay in seconds and is echoed. The program ends with its input, and the devices with the program.
"""

import fcntl
import os
import select
import struct
import sys
from collections import deque
from contextlib import suppress
from time import monotonic

# These are from <linux/if_tun.h>.
TUNSETIFF = 0x400454CA
TUNSETOFFLOAD = 0x400454D0
IFF_TUN = 0x0001
IFF_NO_PI = 0x1000
IFF_VNET_HDR = 0x4000
TUN_F_CSUM = 0x01
TUN_F_TSO4 = 0x02

MAX_PACKET_BYTES = 70_000


def create_device(name: str) -> int:
    """Return the descriptor of a new device. It passes a batch of TCP segments as one packet, which saves CPU time."""
    descriptor = os.open("/dev/net/tun", os.O_RDWR)
    fcntl.ioctl(descriptor, TUNSETIFF, struct.pack("16sH22x", name.encode(), IFF_TUN | IFF_NO_PI | IFF_VNET_HDR))
    fcntl.ioctl(descriptor, TUNSETOFFLOAD, TUN_F_CSUM | TUN_F_TSO4)
    return descriptor


def relay_packets(devices: list[int]) -> None:
    delay = 0.0
    in_flight: deque[tuple[float, int, bytes]] = deque()
    while True:
        timeout = None
        if in_flight:
            timeout = max(in_flight[0][0] - monotonic(), 0.0)
        readable, _, _ = select.select([sys.stdin, *devices], [], [], timeout)
        for source in readable:
            if source is not sys.stdin:
                in_flight.append((monotonic() + delay, source, os.read(source, MAX_PACKET_BYTES)))
            elif line := sys.stdin.readline():
                delay = float(line)
                print(delay, flush=True)
            else:
                return
        while in_flight and in_flight[0][0] <= monotonic():
            _, device, packet = in_flight.popleft()
            os.write(device, packet)


if __name__ == "__main__":
    with suppress(PermissionError):
        # A real line does not get slower when the hosts are busy.
        os.sched_setscheduler(0, os.SCHED_FIFO, os.sched_param(1))
    relay_packets([create_device(name) for name in sys.argv[1:]])
