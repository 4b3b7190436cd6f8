"""Lets a controller report that only part of a discovery failed."""

from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Any

from covey.errors import Failed

CODE = Failed.code
"""The code of the finding that carries the failure to the Resource Manager."""


@dataclass(frozen=True)
class Undiscovered:
    """Yielded by `discover` for resources that it could not list: `Undiscovered("Table", reason, key={"Port": 1})`.

    It stands for the resources of the class that have these key values, or for all of them without `key`. None of them
    is marked as gone. The rest of the discovery is applied, but the controller counts as failed and is retried.
    `after` pauses the calls to the class, as that of `Retry` does.
    """

    class_name: str
    reason: str
    key: Mapping[str, Any] = field(default_factory=dict)
    after: float = 0.0


def has_key_values(key: Mapping[str, Any], part: Mapping[str, Any]) -> bool:
    """Whether a key has all the values of a partial key."""
    return all(key.get(name) == value for name, value in part.items())
