"""The service that packs orders: `covey run warehouse:app`."""

import covey
from orders import MIDDLEWARE, Order

app = covey.App("warehouse", middleware=MIDDLEWARE)


@app.event("order.placed", queue="packing", timeout=30)
def pack(order: Order, bus: covey.SyncConnection) -> None:
    """Record the parcel. An event can arrive twice, and then writes the same key again."""
    bus.registry.put(f"/app/warehouse/parcels/{order.id}", order.item)


@app.method
def parcel(order_id: str, bus: covey.SyncConnection) -> str:
    """Return the item that was packed for an order."""
    return bus.registry.get(f"/app/warehouse/parcels/{order_id}").value_as(str)
