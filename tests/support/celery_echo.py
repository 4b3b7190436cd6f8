"""A Celery application whose tasks hand back what they were given. `ECHO_SETTINGS` has further settings, as JSON."""

import json
import os
import time
from pathlib import Path

from celery import Celery


def make_app(url, **settings):
    app = Celery(broker=url, backend=url, set_as_current=False)
    app.conf.update(broker_transport="covey:CeleryTransport", accept_content=["json", "pickle"], **settings)

    @app.task(name="echo", bind=True, shared=False)
    def echo(task, value, *, state=None, until=None):
        if state:
            task.update_state(state=state)
        while until and not Path(until).exists():
            time.sleep(0.01)
        return value

    @app.task(name="echo_error", shared=False)
    def echo_error(message):
        raise ValueError(message)

    @app.task(name="describe", bind=True, shared=False)
    def describe(task):
        return [task.request.headers["files"], task.request.properties["app_id"]]

    return app


app = make_app("covey://", **json.loads(os.environ.get("ECHO_SETTINGS", "{}")))
