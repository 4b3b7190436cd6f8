"""The web front end: `uvicorn web:api`."""

import covey
from fastapi import FastAPI, Request
from fastapi.responses import JSONResponse
from orders import MIDDLEWARE, Order

api = FastAPI(lifespan=covey.App("web", middleware=MIDDLEWARE).asgi_lifespan)


@api.post("/orders")
async def place_order(order: Order, request: Request) -> dict[str, int]:
    return {"price": await request.state.bus.call_as(int, "shop", "place", order=order, node="any")}


@api.get("/orders/{order_id}")
async def show_parcel(order_id: str, request: Request) -> dict[str, str]:
    return {"packed": await request.state.bus.call_as(str, "warehouse", "parcel", order_id=order_id, node="any")}


@api.exception_handler(covey.CoveyError)
async def report_error(_request: Request, error: covey.CoveyError) -> JSONResponse:
    if isinstance(error, covey.KeyNotFound | covey.BadKey):
        return JSONResponse({"error": "not found"}, 404)
    return JSONResponse({"error": error.code}, 503 if error.is_transient else 500)
