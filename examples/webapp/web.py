"""The web front end: `uvicorn web:api`."""

from pathlib import Path
from typing import Annotated

import covey
from fastapi import FastAPI, Query, Request
from fastapi.responses import FileResponse, JSONResponse
from orders import MIDDLEWARE, Order
from pydantic import StringConstraints
from warehouse import take_inventory

GIVE_UP_AFTER = "2s"
"""How long an outage may hold a request."""

JobId = Annotated[str, StringConstraints(pattern=r"^[a-z0-9]{1,40}$")]

api = FastAPI(lifespan=covey.App("web", middleware=MIDDLEWARE).asgi_lifespan)


@api.post("/orders")
async def place_order(order: Order, request: Request) -> dict[str, int]:
    return {"price": await request.state.bus.call_as(int, "shop", "place", order=order, node="any")}


@api.get("/orders/{order_id}")
async def show_parcel(order_id: str, request: Request) -> dict[str, str]:
    return {"packed": await request.state.bus.call_as(str, "warehouse", "parcel", order_id=order_id, node="any")}


@api.get("/")
async def show_page() -> FileResponse:
    return FileResponse(Path(__file__).with_name("inventory.html"))


@api.post("/inventories")
async def start_inventory(request: Request, shelves: Annotated[int, Query(ge=1, le=1000)] = 40) -> dict[str, str]:
    bus: covey.Connection = request.state.bus
    job = await take_inventory.put(bus, shelves, give_up_after=GIVE_UP_AFTER)
    return {"id": job.id}


@api.get("/inventories/{job_id}")
async def show_inventory(job_id: JobId, request: Request) -> dict[str, object]:
    job: covey.Job = request.state.bus.queue("inventory").job(job_id)
    info = await job.info(give_up_after=GIVE_UP_AFTER)
    return {
        "state": info.state,
        "message": info.progress and info.progress.message,
        "fraction": info.progress and info.progress.fraction,
        "error": info.error and info.error.code,
        "result": await job.result(give_up_after=GIVE_UP_AFTER) if info.state == "done" else None,
    }


@api.delete("/inventories/{job_id}")
async def cancel_inventory(job_id: JobId, request: Request) -> dict[str, bool]:
    return {"cancelled": await request.state.bus.queue("inventory").job(job_id).cancel(give_up_after=GIVE_UP_AFTER)}


@api.exception_handler(covey.CoveyError)
async def report_error(_request: Request, error: covey.CoveyError) -> JSONResponse:
    if isinstance(error, covey.KeyNotFound | covey.BadKey | covey.JobNotFound):
        return JSONResponse({"error": "not found"}, 404)
    return JSONResponse({"error": error.code}, 503 if error.is_transient else 500)
