"""The Django site. Each request queries the database between its uses of the bus."""

import covey
from django.conf import settings
from django.core.wsgi import get_wsgi_application
from django.db import connection
from django.http import JsonResponse
from django.urls import path
from site_app import bus

database = {"ENGINE": "django.db.backends.sqlite3", "NAME": ":memory:"}
settings.configure(
    ROOT_URLCONF=__name__, ALLOWED_HOSTS=["*"], DATABASES={"default": database}, DEBUG_PROPAGATE_EXCEPTIONS=True
)


def query(value):
    with connection.cursor() as cursor:
        return cursor.execute("select %s", [value]).fetchone()[0]


def order(request, number):
    name = bus.name
    query(bus.call("gate", "meet", timeout=60))  # This returns only once all requests have got here.
    bus.publish("orders", query(number))
    job = bus.queue("orders").put(query(number))
    with bus.lock("counter"):
        count = bus.registry.get("/app/counter").value
        bus.registry.put("/app/counter", query(count + 1))
    with covey.connect_sync() as own:
        query(own.node.name)
    return JsonResponse({"result": query(job.result(60)), "connection": name})


urlpatterns = [path("<int:number>", order)]
application = get_wsgi_application()
