"""Test the controller with a real PostgreSQL, which listens only on a socket in a temporary directory."""

import os
import shutil
import subprocess
import tempfile
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import covey
import psycopg
import pytest
import yaml
from covey.testing import HostedCluster, contract
from covey_roles import Options, Roles
from covey_roles.session import open_session

PROGRAMS = max(Path("/usr/lib/postgresql").glob("*/bin"), default=Path("/absent"))
PASSWORD = "it's a s3cret: \\"
OPTIONS: dict[str, Any] = {"server": "host=/absent"}  # The fixture `directory` completes these.

pytestmark = pytest.mark.skipif(not (PROGRAMS / "initdb").exists(), reason="PostgreSQL is not installed")


@pytest.fixture(scope="module")
def directory() -> Iterator[Path]:
    """Run a server. PostgreSQL refuses to run as root."""
    user = "postgres" if os.geteuid() == 0 else None

    def run(program: str, *arguments: str) -> None:
        subprocess.run([PROGRAMS / program, "-D", "data", *arguments], cwd=path, user=user, check=True)

    with tempfile.TemporaryDirectory(prefix="roles", dir="/tmp") as name:
        path = Path(name)
        if user:
            shutil.chown(path, user)
        run("initdb", "--no-sync", "--username=postgres", "--locale=C", "--encoding=UTF8")
        (path / "data/pg_hba.conf").write_text("local all postgres trust\nlocal all all scram-sha-256\n")
        run("pg_ctl", "start", "-l", "log", "-o", f"-h '' -k {path} -F -c log_statement=ddl")
        try:
            (path / "password").touch(0o600)
            (path / "password").write_text(PASSWORD)
            OPTIONS.update(server=f"host={path} user=covey dbname=postgres", password={"file": f"{path}/password"})
            with psycopg.connect(host=name, user="postgres") as admin:
                hashed = admin.pgconn.encrypt_password(PASSWORD.encode(), b"covey", b"scram-sha-256")
                admin.execute(b"CREATE ROLE covey LOGIN SUPERUSER PASSWORD '%s'" % hashed)
                admin.execute("CREATE TABLE covey_tokens (token bigint PRIMARY KEY)")
            yield path
        finally:
            run("pg_ctl", "stop", "--mode=immediate")


@pytest.fixture(autouse=True)
def admin(directory: Path) -> Iterator[psycopg.Connection[Any]]:
    """An administrator's session. Each test is a new cluster, whose tokens begin anew."""
    with psycopg.connect(host=str(directory), user="postgres", autocommit=True) as session:
        session.execute("TRUNCATE covey_tokens")
        yield session


@pytest.fixture
def roles() -> Roles:
    controller = Roles()
    controller.options = Options(server=OPTIONS["server"], password=covey.Secret(PASSWORD))
    controller.node = covey.Node()
    return controller


def resource(class_name: str, **key: str) -> covey.Resource:
    return covey.Resource(class_name, key, "0-x")


def session_with(token: int) -> Any:
    return open_session(OPTIONS["server"], PASSWORD, covey.Node(token_reader=lambda: token))


test_contract = contract(
    Roles,
    options=OPTIONS,
    define={
        "Role": {"Name": "owner", "Password": "first-secret"},
        "Database": {"Name": "books", "Owner": "postgres", "Encoding": "LATIN1"},
        "Grant": {"Database": "books", "Role": "owner", "Privilege": "CREATE"},
    },
    set={"Role": {"Login": False, "ConnectionLimit": 3}, "Database": {"Owner": "owner"}},
)


def test_another_node_takes_over(cluster: Callable[..., HostedCluster]) -> None:
    nodes = cluster(3, controllers={"roles": {"options": OPTIONS}})
    first = nodes.actor("roles")
    role = first.call("resources", "define", cls="Role", values={"Name": "app"})
    second = nodes.take_over("roles")
    assert second is not first and second.call("resources", "show", cls="Role", key="app")["id"] == role["id"]


def test_the_cluster_file_is_applied(cluster: Callable[..., HostedCluster], directory: Path) -> None:
    document = yaml.safe_load((Path(__file__).parents[1] / "cluster.yaml").read_text())
    del document["controllers"]
    document["resources"]["shop-owner"]["values"]["Password"] = OPTIONS["password"]
    node = cluster(controllers={"roles": {"options": OPTIONS}}).actor("roles")
    node.call("dcm", "cluster_apply", text=yaml.safe_dump(document), timeout=60)
    while (state := node.call("resources", "rollout_status")["state"]) == "running":
        node.clock.advance("1s")
    assert state == "complete"
    with psycopg.connect(host=str(directory), user="shop", password=PASSWORD, dbname="shop") as session:
        assert "reports=c/shop" in str(session.execute("SELECT datacl::text FROM pg_database").fetchall())
    assert "s3cret" not in (directory / "log").read_text()


def test_a_password_that_was_changed_by_hand_is_noticed(roles: Roles, admin: psycopg.Connection[Any]) -> None:
    role = resource("Role", Name="checked")
    roles.define(role, {"Password": PASSWORD})
    assert roles.has_password(role, "Password", PASSWORD)
    for other in ("'other'", "NULL"):
        admin.execute(f"ALTER ROLE checked PASSWORD {other}".encode())
        assert not roles.has_password(role, "Password", PASSWORD)
    roles.undefine(role)


def test_an_earlier_actor_cannot_connect_late() -> None:
    with session_with(8):
        pass
    with pytest.raises(covey.Retry, match="a later actor has taken over"), session_with(7):
        pass


def test_an_earlier_actor_cannot_use_a_session_that_it_has_opened_in_time() -> None:
    with pytest.raises(covey.Retry), session_with(7) as earlier, session_with(8):
        earlier.execute("CREATE DATABASE late")


@pytest.mark.parametrize(
    "protected",
    [
        *(resource("Database", Name=name) for name in ("postgres", "template0", "template1", "postgres\0")),
        *(resource("Role", Name=name) for name in ("postgres", "covey", "pg_monitor")),
        resource("Grant", Database="postgres", Role="covey", Privilege="CONNECT"),
    ],
    ids=lambda protected: ascii(protected.key),
)
def test_what_the_server_and_the_controller_need_cannot_be_removed(roles: Roles, protected: covey.Resource) -> None:
    with pytest.raises(covey.Failed, match="is protected"):
        roles.undefine(protected)


def test_a_name_is_not_sql(roles: Roles) -> None:
    role = resource("Role", Name='a"; DROP ROLE covey; -- 100%s {}')
    roles.define(role, {"Login": False})
    assert role.key in [found.key for found in roles.discover()]
    roles.undefine(role)
    with pytest.raises(covey.Failed, match="invalid name"):
        roles.define(resource("Role", Name="a" * 64), {})
