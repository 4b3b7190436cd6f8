"""The methods and results of the service `groups`."""

from typing import Protocol

from ...bus.rpc.interface import Interface


class GroupsMethods(Protocol):
    """The handlers are in `components/groups/`."""


call_groups = Interface("groups", GroupsMethods)
