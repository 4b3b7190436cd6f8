"""A WSGI application for gunicorn's gevent worker. With --preload, it connects in the master."""

import os

if os.environ.get("PATCH_FIRST"):
    from gevent import monkey

    monkey.patch_all()

import covey

bus = covey.connect_sync()


def application(environ, start_response):
    import views  # If Django were imported before the patch, its greenlets would share one database connection.

    return views.application(environ, start_response)
