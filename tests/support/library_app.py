"""An app whose handlers, of every kind, store what each library makes of their body under /app/KIND.

The computing libraries are also used during the import, as programs do.
"""

import asyncio
import multiprocessing
import signal
import time
from concurrent.futures import ProcessPoolExecutor
from contextlib import asynccontextmanager

import covey
import django
import gevent
import numpy
import pydantic
import sqlalchemy
from asgiref.sync import sync_to_async
from django.conf import settings
from django.db import connection
from django.utils.safestring import mark_safe
from sqlalchemy.ext.asyncio import create_async_engine

settings.configure(DATABASES={"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": "django.db"}})
django.setup()
engine = sqlalchemy.create_engine("sqlite:///alchemy.db")
DOUBLE = sqlalchemy.text("select 2 * :count")
FORK = multiprocessing.get_context("fork")
USES_POLARS = False


@asynccontextmanager
async def lifespan(app):
    async_engine = create_async_engine("sqlite+aiosqlite:///alchemy.db")
    yield async_engine
    await async_engine.dispose()


app = covey.App("libraries", lifespan=lifespan)


class Order(pydantic.BaseModel):
    count: pydantic.PositiveInt
    shop: pydantic.HttpUrl


DEFAULT = Order(count=3, shop="https://shop.example/")


def double(count):
    return 2 * count


def use_django(count):
    with connection.cursor() as cursor:
        return cursor.execute("select 2 * %s", [count]).fetchone()[0]


def use_computing_libraries(order):
    count = order.count
    results = {
        "pydantic": order.shop.host,
        "text": mark_safe("<b>"),
        "numpy": (numpy.eye(2) @ numpy.full(2, count)).sum(),
        "gevent": gevent.spawn(double, count).get(),
    }
    if USES_POLARS:
        import polars

        results["polars"] = polars.DataFrame({"n": [count, count]}).group_by("n").agg(s=polars.col("n").sum()).height
    return results


def terminate_child():
    child = FORK.Process(target=time.sleep, args=[60])
    child.start()
    child.terminate()
    child.join()
    return signal.Signals(-child.exitcode).name


def work(kind, order, bus):
    results = use_computing_libraries(order) | {"django": use_django(order.count), "child": terminate_child()}
    with engine.connect() as link:
        results["sqlalchemy"] = link.scalar(DOUBLE, {"count": order.count})
    with FORK.Pool(1) as pool:
        results["pool"] = pool.apply(double, [order.count])
    bus.registry.put(f"/app/{kind}", results)


async def work_async(kind, order, bus):
    results = use_computing_libraries(order) | {"child": terminate_child()}
    results["django"] = await sync_to_async(use_django)(order.count)
    async with app.context.connect() as link:
        results["sqlalchemy"] = await link.scalar(DOUBLE, {"count": order.count})
    with ProcessPoolExecutor(1, FORK) as pool:
        results["pool"] = await asyncio.wrap_future(pool.submit(double, order.count))
    await bus.registry.put(f"/app/{kind}", results)


@app.method
def method(order: Order, bus):
    work("method", order, bus)


@app.method
async def async_method(order: Order, bus):
    await work_async("async_method", order, bus)


@app.event("event")
def event(order: Order, bus):
    work("event", order, bus)


@app.event("async_event")
async def async_event(order: Order, bus):
    await work_async("async_event", order, bus)


@app.event("durable", queue="durable", attempts=1)
def durable(order: Order, bus):
    work("durable", order, bus)


@app.event("async_durable", queue="async_durable", attempts=1)
async def async_durable(order: Order, bus):
    await work_async("async_durable", order, bus)


@app.job("job", attempts=1)
def job(order: Order, bus):
    work("job", order, bus)


@app.job("async_job", attempts=1)
async def async_job(order: Order, bus):
    await work_async("async_job", order, bus)


@app.job("isolated_job", attempts=1, isolate=True)
def isolated_job(order: Order, bus):
    work("isolated_job", order, bus)


@app.job("schedule", every="2s")
def schedule(bus):
    work("schedule", DEFAULT, bus)


@app.job("async_schedule", every="2s")
async def async_schedule(bus):
    await work_async("async_schedule", DEFAULT, bus)


use_computing_libraries(DEFAULT)
