"""Leader election: the holder of a lock leads, and the next in line takes over when it fails or leaves.

A leader that is cut off from the cluster stops before its successor starts.

Run several copies on any nodes of a cluster, then stop one: python leader_election.py [NAME]
"""

import asyncio
import contextlib
import sys

import covey


async def lead(lock: covey.Lock) -> None:
    """Do what only one process may do. Pass `lock.token` to whatever stores the results."""
    print("I lead", flush=True)
    try:
        await asyncio.Event().wait()
    finally:  # cancelled, by Ctrl-C or because the lock is being lost
        print(f"stopped leading (token {lock.token})", flush=True)


async def main(name: str) -> None:
    async with covey.connect() as bus:  # the node of COVEY_STATE
        if leader := await bus.lock_holder(name):
            print(f"leader is {leader.pid}@{leader.node}", flush=True)
        while True:
            try:
                async with bus.lock(name, ttl=10) as lock:
                    await lead(lock)
            except covey.LockLost as loss:
                print(loss, file=sys.stderr)  # and stand for election again


if __name__ == "__main__":
    with contextlib.suppress(KeyboardInterrupt):  # Ctrl-C: the lock has been released
        try:
            asyncio.run(main(*(sys.argv[1:] or ["example.leader"])))
        except covey.CoveyError as problem:
            sys.exit(f"{problem}")
