"""Carries packets between two TUN devices, each after a fixed delay, for kernels without `tc netem`. It ends when its stdin closes.

Arguments: the two inherited file descriptors, and the delay in seconds. It imports nothing of the project, so that it starts at once.
"""

from __future__ import annotations

import os
import select
import sys
import time
from collections import deque
from contextlib import suppress


def carry(one: int, other: int, delay_s: float) -> None:
    under_way: deque[tuple[float, int, bytes]] = deque()  # when a packet arrives, where, and its bytes
    while True:
        timeout_s = max(0.0, under_way[0][0] - time.monotonic()) if under_way else None
        for source in select.select([sys.stdin.fileno(), one, other], [], [], timeout_s)[0]:
            if source not in (one, other):
                return
            under_way.append((time.monotonic() + delay_s, other if source == one else one, os.read(source, 65_536)))
        while under_way and under_way[0][0] <= time.monotonic():
            _, target, packet = under_way.popleft()
            with suppress(OSError):  # a network may lose packets
                os.write(target, packet)


if __name__ == "__main__":
    carry(int(sys.argv[1]), int(sys.argv[2]), float(sys.argv[3]))
