"""The manual's recipe for Django, on a PostgreSQL that drops its connections."""

import covey
import pytest
from support.postgresql import needs_postgresql, on_instances
from support.recipes import COVEY_RUN, read_recipe, running
from support.waiting import TIMEOUT_SECONDS, block_until

pytestmark = [pytest.mark.cluster, needs_postgresql]

HANDLERS = """
def ask():
    with connection.cursor() as cursor:
        cursor.execute("select 1")
        return cursor.fetchone()[0]

@app.method
@database()
def plain() -> int:
    return ask()

@app.method
@async_database()
async def awaited() -> int:
    return await sync_to_async(ask)()

ask()
"""
OTHERS = "from pg_stat_activity where usename = 'app' and pid <> pg_backend_pid()"


@on_instances
def test_handlers_work_after_the_database_has_dropped_its_connections(first, _second, _third, node, tmp_path):
    first.create_primary()
    server = first.driver
    for options in ({"CONN_MAX_AGE": None}, {"OPTIONS": {"pool": {"min_size": 1}}}):
        database = {"ENGINE": "django.db.backends.postgresql", "NAME": "postgres", "USER": "app"}
        database |= {"HOST": server.address, "PORT": server.port, "CONN_HEALTH_CHECKS": True, **options}
        code = read_recipe("reports.py").replace("# Keep this last", f"{HANDLERS}# Keep this last")
        code = code.replace('{"ENGINE": "django.db.backends.sqlite3", "NAME": "shop.db"}', repr(database))
        with running(code, COVEY_RUN, node, tmp_path, "is ready") as process, covey.connect_sync(node.state) as bus:
            block_until(lambda: server.sql(f"select count(*) {OTHERS}") == [0], "the import's connections to end")
            for method in ("plain", "awaited") * 2:
                assert bus.call("reports", method) == 1
                server.sql(f"select pg_terminate_backend(pid, 5000) {OTHERS}")
            process.terminate()
            assert process.wait(TIMEOUT_SECONDS) == 0
        assert "couldn't stop" not in (tmp_path / "log").read_text()
