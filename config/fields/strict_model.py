"""The base class of the sections of configuration files."""

from covey.config.hints.broken_packages import keep_pydantic_usable
from pydantic import BaseModel, ConfigDict

keep_pydantic_usable()


class StrictModel(BaseModel):
    model_config = ConfigDict(extra="forbid", frozen=True)
