"""Removals and restorations of real PostgreSQL databases lose no row that a client has committed."""

import json
from collections.abc import Iterator
from contextlib import closing

import pytest
from covey.testing import Answer, Node, running_cluster
from support.database_site import Server, Writer, running_server
from support.postgresql import needs_postgresql
from support.waiting import block_until

pytestmark = [pytest.mark.cluster, needs_postgresql, pytest.mark.xdist_group("databases")]

PRUNE = ("--prune", "--undefine")

SLOW_RESTORE = """
CREATE FUNCTION delay(number int) RETURNS bool LANGUAGE plpgsql AS $$ BEGIN
    IF number = 1 AND current_setting('application_name') = 'pg_restore' THEN PERFORM pg_sleep(11); END IF;
    RETURN true;
END $$;
ALTER TABLE rows ADD CHECK (public.delay(number))
"""
"""Makes `pg_restore` take longer than the 10 s that a change gets by default."""


@pytest.fixture(scope="module")
def server() -> Iterator[Server]:
    with running_server() as server:
        yield server


@pytest.fixture(scope="module")
def node(server: Server) -> Iterator[Node]:
    with running_cluster(isolation="inline", environment=server.install_controller()) as (node,):
        yield node


def apply(node: Node, *options: str, **limits: int) -> Answer:
    """Declare these databases with their connection limits, and wait for the rollout."""
    resources = {name: {"class": "Database", "values": {"Name": name, "Limit": each}} for name, each in limits.items()}
    file = node.file.with_name("cluster.yaml")
    file.write_text(json.dumps({"covey": 1, "resources": resources}))
    return node.covey("cluster", "apply", str(file), "--yes", "--timeout=60s", *options)


def roll_back(node: Node, version: int, *options: str) -> Answer:
    return node.covey("cluster", "rollback", str(version), "--yes", "--timeout=60s", *options)


def current_version(node: Node) -> int:
    return int(node.call("dcm", "cluster_history")[-1]["version"])


def create(node: Node, **limits: int) -> int:
    """Replace the declarations of the previous test with these, and return the version of the settings."""
    result = apply(node, "--prune", **limits)
    assert result.code == 0, result
    return current_version(node)


def fill_and_delete(node: Node, server: Server, database: str) -> list[int]:
    """Return the rows of a database that was deleted after its client had left."""
    with closing(Writer(server, database)) as writer:
        pass
    result = apply(node, *PRUNE)
    assert result.code == 0, result
    assert server.rows(database) is None
    return writer.committed


def check_halted(node: Node, database: str) -> None:
    """A node reports the step to the registry by itself, so a command may return before that."""
    text = f"Database '{database}' is halted"
    block_until(lambda: text in node.covey("cluster", "drift").out, "the drift")
    block_until(lambda: text in node.covey("doctor").out, "the finding")


def check_no_drift(node: Node) -> None:
    node.wait("no drift", lambda drift: drift["clean"], ask=("dcm", "cluster_drift"))


def test_a_refused_deletion_is_not_undone_and_only_a_marked_plan_repeats_it(node: Node, server: Server) -> None:
    """An edit in the same apply makes the turn one that is undone if it fails."""
    version = create(node, shop=10, blog=10)
    with closing(Writer(server, "shop")) as writer:
        refused = apply(node, *PRUNE, blog=20)
        writer.wait_for_commits()
    assert server.rows("shop") == writer.committed
    assert refused.code == 1 and "is being accessed by other users" in refused.out + refused.err, refused
    check_halted(node, "shop")

    assert apply(node, *PRUNE, blog=20).code == 5
    assert server.rows("shop") == writer.committed
    repeated = apply(node, *PRUNE, "--allow-irreversible", blog=20)
    assert repeated.code == 0 and "irreversible" in repeated.out, repeated
    assert server.rows("shop") is None

    assert roll_back(node, version).code == 0
    assert server.rows("shop") == writer.committed
    check_no_drift(node)


def test_a_refused_deletion_is_not_retried_once_the_client_has_left(node: Node, server: Server) -> None:
    version = create(node, orders=10)
    with closing(Writer(server, "orders")) as writer:
        refused = apply(node, *PRUNE)
        writer.wait_for_commits()
    assert refused.code == 1, refused
    node.covey("cluster", "rollout", "retry", "--wait")  # This ends any delay before a further attempt.
    was_kept = server.rows("orders") is not None

    assert roll_back(node, version).code == 0
    assert server.rows("orders") == writer.committed
    assert was_kept
    check_no_drift(node)


def test_what_a_failed_restore_has_left_is_not_adopted(node: Node, server: Server) -> None:
    """Without the table's owner, `pg_restore` fails after it has created the table, and before it has filled it."""
    version = create(node, ledger=10)
    server.execute("ledger", "CREATE ROLE clerk; ALTER TABLE rows OWNER TO clerk")
    rows = fill_and_delete(node, server, "ledger")
    server.sql("DROP ROLE clerk")
    failed = roll_back(node, version)
    assert failed.code == 1 and 'role "clerk" does not exist' in failed.out + failed.err, failed
    roll_back(node, version + 1)
    assert server.rows("ledger") == []
    check_halted(node, "ledger")

    server.sql("CREATE ROLE clerk")
    assert apply(node, ledger=10).code == 5
    assert server.rows("ledger") == []
    declared = apply(node, "--allow-irreversible", ledger=10)
    assert server.rows("ledger") == rows
    assert declared.code == 0 and "irreversible" in declared.out, declared
    check_no_drift(node)


def test_a_restore_may_take_longer_than_a_change(node: Node, server: Server) -> None:
    version = create(node, archive=10)
    server.execute("archive", SLOW_RESTORE)
    rows = fill_and_delete(node, server, "archive")
    result = roll_back(node, version)
    assert result.code == 0, result
    assert server.rows("archive") == rows
