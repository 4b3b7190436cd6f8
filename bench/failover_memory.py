"""The memory that idle failover services take on a standby node, and the time that a move takes.

Each service has one `exec` resource. The figures are the PSS of the standby's guard and workers.
"""

import argparse
import json
import os
import statistics
import sys
import time
from collections import Counter
from contextlib import closing, suppress
from pathlib import Path

import psutil

sys.path.insert(0, str(Path(__file__).resolve().parents[1] / "tests"))

from covey.testing import Cluster
from support.failover.flags import CLASS, Flags, failover


def measure_memory(state: Path) -> dict[str, float]:
    """Return the megabytes of a node's failover processes by name. They all run in the guard's directory."""
    megabytes: dict[str, float] = Counter()
    for process in psutil.process_iter():
        with suppress(psutil.Error):
            if process.cwd() == os.path.realpath(state / "failover"):
                name = process.name() if process.name().startswith("covey") else "guard"
                megabytes[name] += process.memory_full_info().pss / 1e6
    return {name: round(size, 1) for name, size in megabytes.items()}


def measure_move(flags: Flags, target: str) -> float:
    """Return the seconds between the stop on one node and the start on the other."""
    flags.journal()
    failover(flags.cluster[1], "move", "s0", "--to", target)
    stopped_at, started_at = (float(line.split()[-1]) for line in flags.journal())
    return started_at - stopped_at


def measure(flags: Flags, count: int, moves: int) -> dict[str, object]:
    """Run the services on the first node, and measure the second."""
    names = [f"s{number}" for number in range(count)]
    resources = json.dumps([{"Name": name} for name in names])
    description = CLASS.replace("[{Name: a}, {Name: b}, {Name: link}, {Name: query}]", resources)
    (flags.folder / "flag.yaml").write_text(description)
    script = flags.folder / "flag.sh"
    script.write_text(script.read_text().replace('"$1 $flag"', '"$1 $flag $(date +%s.%N)"'))
    flags.cluster.up()
    owner, standby = flags.cluster
    settings = {"nodes": [owner.name, standby.name], "lease": "1m", "fence": "none"}
    services = {name: {"resources": [{"class": "Flag", "key": name}], **settings} for name in names}
    (flags.folder / "services.yaml").write_text(json.dumps({"covey": 1, "failover": services}))
    failover(owner, "define", str(flags.folder / "services.yaml"))
    for name in names:
        flags.wait(owner, "running", owner.name, name)
    time.sleep(3)  # Each service is monitored once.
    idle, active = measure_memory(standby.state), measure_memory(owner.state)
    seconds = [measure_move(flags, (standby, owner)[number % 2].name) for number in range(moves)]
    return {
        "standby_mb": idle,
        "standby_mb_per_service": round((sum(idle.values()) - idle["guard"]) / count, 2),
        "owner_mb": active,
        "owner_mb_per_service": round((sum(active.values()) - active["guard"]) / count, 2),
        "move_seconds": round(statistics.median(seconds), 3),
    }


def main() -> None:
    """Print the figures as JSON. Those per service leave out the guard."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--services", type=int, default=20)
    parser.add_argument("--moves", type=int, default=6)
    arguments = parser.parse_args()
    with closing(Cluster(2, isolation="inline", hardware=True)) as cluster, closing(Flags(cluster)) as flags:
        figures = measure(flags, arguments.services, arguments.moves)
    print(json.dumps(figures))


if __name__ == "__main__":
    main()
