"""Creates jobs through whichever release of the SDK is on the path: `python create_load.py RATE CLIENT_COUNT`.

For each create, it prints the start time and `inf`, and on success the start time and the duration. A rate of 0 keeps one create in flight
for each client. The addresses and the CA come from the SDK's environment variables. It runs until it is killed.
"""

import asyncio
import gc
import itertools
import sys
import time
from contextlib import suppress

from wheelsched.client import AsyncClient
from wheelsched.core.errors import WheelschedError

# A handshake costs the client more than the node. With more connections, this process would be the bottleneck.
CONNECTIONS_MAX = 300


async def create(client: AsyncClient) -> None:
    began_s = time.time()
    print(began_s, "inf", flush=True)
    with suppress(WheelschedError):
        await client.jobs.create("load", delay_s=86_400)
        print(began_s, time.time() - began_s, flush=True)


async def keep_creating(client: AsyncClient) -> None:
    while True:
        await create(client)


async def main(rate: float, client_count: int) -> None:
    # Without batches, each client stands for many separate producers.
    clients = [AsyncClient(auto_batch=False, connections_max=CONNECTIONS_MAX // client_count) for _ in range(client_count)]
    if not rate:
        await asyncio.gather(*map(keep_creating, clients))
    began_s = time.monotonic()
    async with asyncio.TaskGroup() as tasks:
        for number, client in enumerate(itertools.cycle(clients)):
            if (wait_s := began_s + number / rate - time.monotonic()) > 0 or number % 100 == 0:
                await asyncio.sleep(wait_s)
            tasks.create_task(create(client))


if __name__ == "__main__":
    gc.set_threshold(70_000, 20, 100)
    asyncio.run(main(float(sys.argv[1]), int(sys.argv[2])))
