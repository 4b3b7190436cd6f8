"""The smallest useful controller: the load average of a node, one resource per window."""

import os
from collections.abc import Iterator
from typing import Any

from covey import Controller, Failed, Found, Resource

WINDOWS = (1, 5, 15)


class LoadAverage(Controller):
    """Average number of runnable tasks."""

    description = "loadavg.yaml"

    def discover(self) -> Iterator[Found]:
        """Yield one resource per window."""
        for minutes in WINDOWS:
            yield Found("LoadAverage", key={"Minutes": minutes}, Processors=os.cpu_count())

    def read(self, resource: Resource) -> dict[str, Any]:
        """Return the current load, in total and per processor."""
        minutes = resource.key["Minutes"]
        if minutes not in WINDOWS:
            raise Failed(f"there is no load average over {minutes} minutes", f"available: {WINDOWS}")
        load = os.getloadavg()[WINDOWS.index(minutes)]
        return {"Load": load, "LoadPerProcessor": load / (os.cpu_count() or 1)}
