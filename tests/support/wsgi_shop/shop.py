"""What the web application and the workers agree on."""

from dataclasses import dataclass

SERVICE = "shop"
PRICES = "/app/shop/prices/"
MIDDLEWARE = ["opentelemetry"]


@dataclass(frozen=True)
class Quote:
    """The price of an order in cents, and the node that computed it."""

    item: str
    total: int
    node: str
