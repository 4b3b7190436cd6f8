"""Calls a node's bus as another local user. Run it as root: `as_other_user.py STATE UID SERVICE METHOD JSON …`.

It connects once before changing the user, because that user may be unable to read the libraries that load on first use.
It prints one line of JSON per call, with the result or the error code.
"""

from __future__ import annotations

import asyncio
import json
import os
import sys
from typing import Any

from covey import errors
from covey.bus.rpc.client import connect


async def run_calls(state: str, calls: list[tuple[str, str, dict[str, Any]]]) -> None:
    async with connect(state) as bus:
        for service, method, arguments in calls:
            try:
                outcome = {"result": await bus.call(service, method, timeout=10, **arguments)}
            except errors.CoveyError as error:
                outcome = {"error": error.code, "message": error.message}
            print(json.dumps(outcome, default=repr), flush=True)


def main() -> None:
    state, uid, *argv = sys.argv[1:]
    calls = [(argv[i], argv[i + 1], json.loads(argv[i + 2])) for i in range(0, len(argv), 3)]
    asyncio.run(run_calls(state, [("bus", "ping", {}), ("bus", "no-such-verb", {})]))
    os.setgroups([])
    os.setgid(int(uid))
    os.setuid(int(uid))
    asyncio.run(run_calls(state, calls))


if __name__ == "__main__":
    main()
