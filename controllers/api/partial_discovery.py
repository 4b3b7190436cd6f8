"""Lets a built-in controller with independent classes report that only part of a discovery failed."""

from __future__ import annotations

from typing import NamedTuple

from ...errors import Failed

CODE = Failed.code
"""The code of the finding that carries the failure to the Resource Manager."""


class Undiscovered(NamedTuple):
    """Yielded by `discover` in place of a class's resources, none of which is then marked as gone.

    The rest of the discovery is applied, but the controller counts as failed. `class_name` is "" if the classes could
    not even be described.
    """

    class_name: str
    reason: str
