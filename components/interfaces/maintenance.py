"""The methods of `failover` that a client calls before it takes a node away or restarts it."""

from collections.abc import Sequence
from typing import Protocol

from covey.bus.rpc.typed.interface import Interface

from .cluster_file import Effect
from .failover import FailoverQueries


class MaintenanceMethods(FailoverQueries, Protocol):
    """The handlers are in `failover/component/rpc.py`."""

    async def predict(
        self, *, absent: Sequence[str] = ..., standby: Sequence[str] = ..., loses_quorum: bool = ...
    ) -> list[Effect]: ...
    async def predict_labels(self, *, name: str, labels: dict[str, str]) -> list[Effect]: ...
    async def pause_for_restart(self, *, everywhere: bool = ...) -> list[str]: ...


call_maintenance = Interface("failover", MaintenanceMethods)
