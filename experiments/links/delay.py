"""Cables with a delay: `python -m experiments.links.delay SECONDS A B ...` joins tap devices in pairs.

Many kernels lack netem. Relays such as vde's copy each 1,500-byte packet, which takes CPU time from the
processes under test; this one passes the kernel's segments of up to 64 KiB whole.
"""

import collections
import contextlib
import fcntl
import os
import select
import struct
import sys
import time

# From linux/if_tun.h.
_SET_INTERFACE, _SET_OFFLOAD = 0x400454CA, 0x400454D0
_TAP_WITH_OFFLOAD_HEADER = 0x0002 | 0x1000 | 0x4000  # IFF_TAP, IFF_NO_PI, IFF_VNET_HDR
_CHECKSUM_AND_SEGMENTATION = 0x01 | 0x02  # TUN_F_CSUM, TUN_F_TSO4
_MAX_FRAME = 1 << 17


def main() -> None:
    """Creates the devices, prints a line, and relays their frames until it is killed."""
    delay, taps = float(sys.argv[1]), [*map(_create, sys.argv[2:])]
    other_end = {tap: taps[index ^ 1] for index, tap in enumerate(taps)}
    # If it waited for a core, TCP would take that delay for congestion, and leave the link half empty.
    with contextlib.suppress(PermissionError):  # a container may forbid real-time priorities
        os.sched_setscheduler(0, os.SCHED_FIFO, os.sched_param(1))
    print("ready", flush=True)
    on_the_way = collections.deque[tuple[float, int, bytes]]()
    while True:
        wait = max(on_the_way[0][0] - time.monotonic(), 0) if on_the_way else None
        for tap in select.select(taps, [], [], wait)[0]:
            try:
                on_the_way.append((time.monotonic() + delay, other_end[tap], os.read(tap, _MAX_FRAME)))
            except OSError:  # the device was removed with its host
                taps.remove(tap)
        while on_the_way and on_the_way[0][0] <= time.monotonic():
            _, tap, frame = on_the_way.popleft()
            with contextlib.suppress(OSError):  # that device is down
                os.write(tap, frame)


def _create(name: str) -> int:
    tap = os.open("/dev/net/tun", os.O_RDWR)
    fcntl.ioctl(tap, _SET_INTERFACE, struct.pack("16sH22x", name.encode(), _TAP_WITH_OFFLOAD_HEADER))
    fcntl.ioctl(tap, _SET_OFFLOAD, _CHECKSUM_AND_SEGMENTATION)
    return tap


if __name__ == "__main__":
    main()
