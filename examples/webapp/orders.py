"""What the web front end and the services agree on."""

from pydantic import BaseModel, Field

MIDDLEWARE = ["opentelemetry"]


class Order(BaseModel):
    """The customer chooses the id, so repeating an order after an error does not place a second one."""

    id: str = Field(pattern=r"^[a-z0-9-]{1,40}$")
    item: str = Field(pattern=r"^[a-z]{1,40}$")
    email: str = Field(pattern=r"^[\w.+-]+@[\w.-]+$")
