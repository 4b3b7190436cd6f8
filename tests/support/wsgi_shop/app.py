"""A WSGI application: `GET /` lists the prices, `GET /ITEM/COUNT` asks a worker for a quote, and `POST` orders."""

import json
import re
from contextlib import ExitStack
from http import HTTPStatus
from wsgiref.types import StartResponse, WSGIEnvironment

import covey
from shop import MIDDLEWARE, PRICES, SERVICE, Quote

# With --preload, this runs once, in gunicorn's master. Each forked process connects again on first use.
bus = covey.connect_sync(middleware=MIDDLEWARE, wait_for_ready=True)
prices = ExitStack().enter_context(bus.registry.mirror(PRICES, int))


def respond(http_method: str, path: str) -> tuple[HTTPStatus, object]:
    """Return the status and the JSON body for a request."""
    if path == "/":
        return HTTPStatus.OK, dict(prices.items())
    order = re.fullmatch(r"/([a-z]+)/([0-9]{1,6})", path)
    if order is None:
        return HTTPStatus.NOT_FOUND, {"error": "expected /ITEM/COUNT"}
    method = "order" if http_method == "POST" else "quote"
    try:
        quote = bus.call_as(Quote, SERVICE, method, item=order[1], count=int(order[2]), node="any")
    except covey.Refused as error:
        return HTTPStatus.NOT_FOUND, {"error": error.message}
    return HTTPStatus.OK, {"item": quote.item, "total": quote.total, "node": quote.node}


def application(environ: WSGIEnvironment, start_response: StartResponse) -> list[bytes]:
    """Handle one request."""
    try:
        status, body = respond(environ["REQUEST_METHOD"], environ["PATH_INFO"])
    except covey.CoveyError as error:
        status = HTTPStatus.SERVICE_UNAVAILABLE if error.is_transient else HTTPStatus.INTERNAL_SERVER_ERROR
        body = {"error": error.code}
    start_response(f"{status.value} {status.phrase}", [("Content-Type", "application/json")])
    return [json.dumps(body).encode()]
