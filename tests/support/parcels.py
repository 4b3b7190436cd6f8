"""An app whose orders become jobs, which fail unless the item is tea: `covey run parcels:app`."""

import covey

app = covey.App("orders")


@app.method
async def order(item: str, bus: covey.Connection) -> str:
    await bus.publish("order.placed", item, durable=True)
    return f"ordered {item}"


@app.event("order.placed", queue="parcels")
async def ship(item: str) -> None:
    if item != "tea":
        raise covey.Failed(f"{item} fits into no parcel")
