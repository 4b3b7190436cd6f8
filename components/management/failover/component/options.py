"""`components.failover.options` in the node file."""

from pydantic import BaseModel, Field


class Options(BaseModel, extra="forbid", frozen=True, defer_build=True):
    """The settings that differ between hosts."""

    watchdog: str | None = Field(
        default=None,
        pattern="^/",
        description="Absolute path of a watchdog device that resets this host if a service outlives its lease.",
        examples=["/dev/watchdog"],
    )
