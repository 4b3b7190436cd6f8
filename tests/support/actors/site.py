"""Real daemons with examples/controller-roles, and the PostgreSQL that they share."""

import re
import shutil
import socket
import time
from contextlib import ExitStack, closing
from dataclasses import dataclass
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any, Literal

import psycopg
import yaml
from covey.testing import Cluster, Node

from support.nodes.fake_packages import put_example
from support.postgresql import Database
from support.waiting import block_until

from .terms import Sample, Terms

EXAMPLE = Path(__file__).resolve().parents[3] / "examples/controller-roles"
DATABASES = ("shop", "ledger")

Release = Literal["0.1", "1.0", "1.1"]
"""1.0 is the example. 0.1 has `scope: node` and no fence, and 1.1 has a further attribute."""

UNFENCED_SESSION = """\
import psycopg
from psycopg.rows import dict_row

Session = psycopg.Connection


def open_session(server, password, node):
    return Session.connect(server, application_name=f"covey 0 {node.name}", autocommit=True, row_factory=dict_row)
"""

SERVER_SETTINGS = """\
max_connections = 60
fsync = off
log_statement = all
log_line_prefix = '%n|%a|'
"""

LOGGED_STATEMENT = re.compile(
    r"^([\d.]+)\|covey (\d+) (\w+)\|LOG:  (?:statement|execute \S+): (.*(?:\n\t.*)*)", re.MULTILINE
)


@dataclass(frozen=True)
class Statement:
    """What a controller has sent, with the time at which the server began to run it."""

    time: float
    token: int
    node: str
    text: str

    @property
    def is_change(self) -> bool:
        return self.text.startswith(("CREATE", "ALTER", "DROP", "GRANT", "REVOKE"))

    @property
    def call(self) -> str:
        """The kind of call that has this statement exactly once, or "" for the other statements."""
        if self.is_change:
            return "changes"
        if "aclexplode" in self.text:
            return "discoveries"
        if "pg_database_size" in self.text:
            return "reads"
        return ""


class Site:
    """Each node has its own copy of the plugin. `rows` is the number of rows that each of `DATABASES` must have."""

    def __init__(self, nodes: int = 3, isolation: str = "process") -> None:
        self._stack = ExitStack()
        self.directory = Path(self._stack.enter_context(TemporaryDirectory(prefix="pg")))
        self.directory.chmod(0o755)
        self.cluster = self._stack.enter_context(closing(Cluster(nodes, isolation=isolation, servers=min(nodes, 3))))
        self.nodes = list(self.cluster)
        address = self.nodes[0].address.partition(":")[0]
        with socket.create_server((address, 0)) as probe:
            self.server = Database(address, probe.getsockname()[1], self.directory)
        self.terms = Terms("roles")
        self.releases: dict[str, Release] = {}
        self.rows = 0
        self.judged_changes = 0
        self.doubtful_changes = 0
        """The changes that were made between two samples of the lock with different holders."""
        self.scratch = ""
        """The declared database that the next apply replaces."""
        self._statements: list[Statement] = []
        self._log_offset = 0

    def start(self) -> None:
        self.start_nodes()
        self.declare()

    def start_nodes(self) -> None:
        self._start_server()
        server = f"host={self.server.address} port={self.server.port} user=app dbname=postgres"
        for node in self.nodes:
            settings = yaml.safe_load(node.file.read_text()) | {"lab": True}
            settings["controllers"]["roles"] = {"options": {"server": server, "password": self.secret}}
            node.file.write_text(yaml.safe_dump(settings))
            node.environment["PYTHONPATH"] = str(self.directory / node.name)
            self.install(node, "1.0")
        self.cluster.up()
        self._stack.callback(self.terms.close)
        self.terms.start(self.nodes[:3])
        self.wait_for_candidates()

    def declare(self) -> None:
        """Apply the lasting declarations, and give each database a table."""
        self.apply(self.nodes[0], self.declarations(limit=0, owner="shop"))
        assert self.wait_for_rollout(self.nodes[0])["state"] == "complete"
        for name in DATABASES:
            with self.connect(name) as session:
                session.execute("CREATE TABLE rows (number int)")

    def _start_server(self) -> None:
        self.server.options()  # This creates the directory and the password file.
        self.server.create()
        with (self.server.data / "postgresql.conf").open("a") as file:
            file.write(SERVER_SETTINGS)
        self.server.start_by_hand()
        self._stack.callback(self.server.run, "pg_ctl", "stop", "-D", self.server.data, "--mode=immediate")
        self.server.sql("CREATE TABLE covey_tokens (token bigint PRIMARY KEY)")

    def close(self) -> None:
        self._stack.close()

    def log(self, text: str) -> None:
        """Add a line to the output of the test, with a time as in the server's log."""
        print(f"{time.time():.3f} {text}")

    def save_logs(self, directory: Path) -> None:
        directory.mkdir(parents=True, exist_ok=True)
        for path in [self.server.data.parent / "log", *(node.log for node in self.nodes)]:
            if path.exists():
                shutil.copy(path, directory)
        (directory / "terms").write_text("".join(f"{sample}\n" for sample in self.terms.samples))

    # --- the cluster ---

    def install(self, node: Node, release: Release) -> None:
        """Replace a node's files of the plugin."""
        site = self.directory / node.name
        shutil.rmtree(site, ignore_errors=True)
        put_example(site, EXAMPLE)
        (metadata,) = site.glob("*.dist-info/METADATA")
        metadata.write_text(re.sub(r"(?m)^Version: .*", f"Version: {release}", metadata.read_text()))
        path = site / "covey_roles/roles.yaml"
        description = yaml.safe_load(path.read_text())
        if release == "0.1":
            (site / "covey_roles/session.py").write_text(UNFENCED_SESSION)
            for each in description["classes"].values():
                each["scope"] = "node"
        if release == "1.1":
            remark = {"type": "string", "kind": "persistent", "optional": True}
            description["classes"]["Role"]["attributes"]["Remark"] = remark
            description["classes"]["Role"]["version"] = 2
        path.write_text(yaml.safe_dump(description, sort_keys=False))
        self.releases[node.name] = release

    @property
    def secret(self) -> dict[str, str]:
        return {"file": str(self.directory / "password")}

    def declarations(self, limit: int, owner: str) -> dict[str, dict[str, Any]]:
        """Return the lasting declarations. `limit` is that of both roles, and `owner` that of both databases."""
        shop = {"Name": "shop", "ConnectionLimit": limit, "Password": self.secret}
        return {
            "shop-role": {"class": "Role", "values": shop},
            "reports-role": {"class": "Role", "values": {"Name": "reports", "ConnectionLimit": limit}},
            "reader-role": {"class": "Role", "values": {"Name": "reader"}},
            **{name: {"class": "Database", "values": {"Name": name, "Owner": owner}} for name in DATABASES},
            "grant": {"class": "Grant", "values": {"Database": "shop", "Role": "reader", "Privilege": "CONNECT"}},
        }

    def apply(self, node: Node, declarations: dict[str, Any], **options: Any) -> Any:
        text = yaml.safe_dump({"covey": 1, "resources": declarations})
        return node.call("dcm", "cluster_apply", text=text, prune=True, timeout=60, **options)

    def wait_for_rollout(self, node: Node) -> Any:
        ask = ("resources", "rollout_status")
        return node.wait("the rollout to end", lambda status: status["state"] != "running", 90, ask=ask)

    def lock_queue(self) -> Sample:
        """Return the lock's queue as it is now."""
        now = time.time()
        return block_until(lambda: self.terms.sample_after(now), "a sample of the lock")

    def wait_for_candidates(self) -> Node:
        """Wait until every node queues for the lock, and its holder acts. Return that node."""

        def find_actor() -> Node | None:
            sample = self.lock_queue()
            if sorted(sample.queue.values()) != sorted(node.name for node in self.nodes):
                return None
            if self.first_call(sample.lowest_token) is None:
                return None
            return next(node for node in self.nodes if node.name == sample.queue[sample.lowest_token])

        return block_until(find_actor, "an actor, and the other nodes in its queue")

    # --- the database ---

    def connect(self, database: str = "postgres") -> psycopg.Connection[Any]:
        server = self.server
        return psycopg.connect(host=server.address, port=server.port, user="app", dbname=database, autocommit=True)

    def statements(self, since: float = 0.0) -> list[Statement]:
        """Return what the controllers have sent, according to the server's log."""
        with (self.server.data.parent / "log").open("rb") as file:
            file.seek(self._log_offset)
            lines, newline, _ = file.read().rpartition(b"\n")
        self._log_offset += len(lines + newline)
        for moment, token, node, text in LOGGED_STATEMENT.findall(lines.decode()):
            self._statements.append(Statement(float(moment), int(token), node, text))
        return [statement for statement in self._statements if statement.time >= since]

    def changes(self, since: float) -> list[Statement]:
        return [statement for statement in self.statements(since) if statement.is_change]

    def first_call(self, token: int) -> Statement | None:
        """Return the first statement with this fencing token or a greater one."""
        return next((statement for statement in self.statements() if statement.token >= token), None)

    def values(self) -> tuple[list[int], list[str]]:
        """Return the limits of the two roles, and the owners of the two databases."""
        limits = self.server.sql("SELECT rolconnlimit FROM pg_roles WHERE rolname IN ('shop', 'reports')")
        owners = self.server.sql("SELECT datdba::regrole::text FROM pg_database WHERE datname IN ('shop', 'ledger')")
        return limits, owners
