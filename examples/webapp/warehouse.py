"""The service that packs orders and takes inventory: `covey run warehouse:app`."""

import covey
from orders import MIDDLEWARE, Order

SECONDS_PER_SHELF = 0.5

app = covey.App("warehouse", middleware=MIDDLEWARE)


@app.event("order.placed", queue="packing", timeout=30)
def pack(order: Order, bus: covey.SyncConnection) -> None:
    """Record the parcel. An event can arrive twice, and then writes the same key again."""
    bus.registry.put(f"/app/warehouse/parcels/{order.id}", order.item)


@app.method
def parcel(order_id: str, bus: covey.SyncConnection) -> str:
    """Return the item that was packed for an order."""
    return bus.registry.get(f"/app/warehouse/parcels/{order_id}").value_as(str)


@app.job("inventory", timeout="10m")
def take_inventory(shelves: int) -> int:
    """Return the number of shelves that were counted. Each takes a while."""
    for shelf in range(shelves):
        covey.progress(f"counting shelf {shelf + 1} of {shelves}", shelf / shelves)
        if covey.cancelled(wait=SECONDS_PER_SHELF):
            covey.progress(f"stopped at shelf {shelf + 1}", shelf / shelves)
            return shelf
    return shelves
