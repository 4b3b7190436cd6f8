"""Building blocks for the results of RPC methods, which must decode whichever release has sent them."""

from typing import Annotated, TypeAlias, TypeVar

import msgspec

T = TypeVar("T")


class Result(msgspec.Struct, frozen=True):
    """The base of a result. It is sent as a map, and fields that the receiver does not know are dropped."""


# The models are inspected at run time, where a `type` statement would hide what these stand for.
Maybe: TypeAlias = T | msgspec.UnsetType  # noqa: UP040
"""A field that some results or releases omit. Its default is `UNSET`, which is false and is not sent."""

Time: TypeAlias = Annotated[str, msgspec.Meta(extra_json_schema={"format": "date-time"})]  # noqa: UP040
"""An RFC 3339 timestamp."""

Number: TypeAlias = int | float  # noqa: UP040
"""A number that keeps its form, whereas `float` would turn 5 into 5.0."""


def one_of(*values: str) -> msgspec.Meta:
    """Document the values of a `str` field. Unlike `Literal`, this still accepts a value that a later release adds."""
    return msgspec.Meta(extra_json_schema={"enum": list(values)})
