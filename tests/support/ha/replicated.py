"""The replicated set-up of examples/failover-postgresql: each host has its own disk, in Debian's layout."""

from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

from support.failover.site import ADDRESS, NAMES

from .alerts import Alerts
from .checker import Parts
from .client import CREATE_TABLE, Client, Writers
from .cluster import SERVICE, DatabaseCluster, Variant
from .hosts import SERVICE_INTERFACE, SUBNETS
from .versions import VERSION, install_programs

REPLICATED = Variant("replicated", "cluster-replicated.yaml")
WITNESS = Variant("witness", "cluster-replicated.yaml", nodes=("n1", "n2"))

DATA = f"/var/lib/postgresql/{VERSION}/main"
UNIT_NAME = f"postgresql@{VERSION}-main"
AS_POSTGRES = "env --chdir=/ PGHOST=/run/postgresql setpriv --reuid=postgres --regid=postgres --init-groups"
EXISTING_ROWS = 1000
MAX_SLOT_MEGABYTES = 32

INSTALL_POSTGRESQL = f"""\
chown postgres: /var/lib/postgresql
pg_createcluster $version main --start-conf=manual --locale=C.UTF-8 -o listen_addresses='*' -o wal_log_hints=on \\
    -o max_slot_wal_keep_size={MAX_SLOT_MEGABYTES}MB -o wal_keep_size=8MB -- --no-sync --wal-segsize=1
echo 'host all all {SUBNETS[SERVICE_INTERFACE]}.0/24 trust' >> /etc/postgresql/$version/main/pg_hba.conf
(umask 077; echo s3cret > /etc/covey/replication.password)
"""
"""The log is smaller than by default, so that a replica can soon fall too far behind."""

START_DATABASE = f"""\
systemctl start postgresql@$version-main
{AS_POSTGRES} psql -c '{CREATE_TABLE}' -c 'CREATE ROLE app LOGIN SUPERUSER' \\
    -c 'CREATE TABLE existing AS SELECT generate_series(1, {EXISTING_ROWS})'
sync --file-system /var/lib/postgresql
"""

PREPARE_DATA = {
    "n1": START_DATABASE,
    "n2": "rm -r /var/lib/postgresql/$version/main",
    "n3": "rm -r /var/lib/postgresql/$version/main/*",
}

WITNESS_SETTINGS = "controllers:\n  postgresql: {enabled: false}\n  ocf: {enabled: false}\n"


class ReplicatedCluster(DatabaseCluster):
    """The database is running on n1 when covey adopts it. With `fencing`, each host has a fence device."""

    shared_data = False
    wait_timeout_seconds = 150

    def __init__(self, variant: Variant, fencing: bool = False, version: str = VERSION) -> None:
        super().__init__(variant, fencing)
        self.version = version
        self.alerts = Alerts(self.hosts.directory / "alerts")

    def boot_script(self) -> str:
        return f"ln -s {self.switches.agent} /usr/local/bin/\n{install_programs(self.hosts)}"

    def copy_example(self) -> None:
        super().copy_example()
        text = self.cluster_file.read_text().replace("/15/", f"/{self.version}/") + self.alerts.response
        self.cluster_file.write_text(text.replace(", ".join(NAMES), ", ".join(self.nodes)))
        for witness in set(NAMES) - set(self.nodes):
            with (self.hosts[witness].directory / "etc-covey/node.yaml").open("a") as file:
                file.write(WITNESS_SETTINGS)

    def create_database(self) -> None:
        with ThreadPoolExecutor() as pool:
            list(pool.map(lambda name: self.hosts[name].run(self.installation_script(name)), self.nodes))

    def installation_script(self, name: str, configure: str = "") -> str:
        return "\n".join([f"version={self.version}", INSTALL_POSTGRESQL, configure, PREPARE_DATA[name]])

    def create_client(self) -> Client:
        return Writers(self.hosts.network.client, [ADDRESS, ADDRESS, *map(self.address, self.nodes)])

    def extend_cluster_file(self, content: dict[str, Any]) -> None:
        content["fencing"] = self.switches.devices()

    def service_parts(self) -> dict[str, Parts]:
        return {SERVICE: {"the address": self.hosts.has_address}}

    def address(self, name: str) -> str:
        """Return the address at which the client reaches a host directly."""
        return self.hosts.network.address(name, SERVICE_INTERFACE)

    def data_directory(self, name: str) -> Path:
        return self.hosts.disk(name, "data") / self.version / "main"

    def read_log(self, name: str) -> str:
        """Return what PostgreSQL has logged on a host."""
        log = self.hosts[name].directory / f"log/postgresql/postgresql-{self.version}-main.log"
        return log.read_text(errors="replace")

    def read_state(self, name: str) -> str:
        """A service whose commits are reported to wait does not claim to be healthy."""
        row = self.listing(name)
        return "commits wait" if row.get("replication", {}).get("commits_wait") else row.get("state", "")

    def listing(self, name: str) -> dict[str, Any]:
        """Return the service's entry in `covey failover ls` on a node, or nothing if the node does not answer."""
        return next(iter(self.call(name, "failover", "ls") or ()), {})

    def wait(self, condition: Callable[[], object], description: str) -> None:
        super().wait(lambda: self.checker.check_alerted(self.alerts.explain_outage) or condition(), description)

    def explain(self, name: str) -> str:
        """Return what `covey failover why` says on a node."""
        return str(self.call(name, "failover", "why", name=SERVICE))

    def in_sync(self, name: str) -> set[str]:
        """Return the nodes whose copies are complete according to a node."""
        return {instance["node"] for instance in self.listing(name).get("instances", ()) if instance["in_sync"]}

    def wait_until_redundant(self) -> None:
        """Both covey and PostgreSQL must say that commits wait for all replicas."""
        query = "SELECT count(*) FROM pg_stat_replication WHERE sync_state = 'sync' AND state = 'streaming'"

        def is_redundant() -> bool:
            is_recorded = self.in_sync(self.owner) == set(self.nodes)
            return is_recorded and self.client.query(query) == [str(len(self.nodes) - 1)]

        self.wait(is_redundant, "all copies to be in sync")

    def wait_until_settled(self) -> None:
        self.wait_until_redundant()
        super().wait_until_settled()

    def check_data(self) -> None:
        """The replicas must have all rows too, which shows that their rewinds and clones are sound."""
        super().check_data()
        self.checker.check_primaries()
        acknowledged = {str(write.row) for write in list(self.client.writes)}
        query = f"SELECT id FROM writes WHERE (SELECT count(*) FROM existing) = {EXISTING_ROWS}"
        for name in self.nodes:
            self.wait(
                lambda name=name: acknowledged <= set(self.client.query(query, self.address(name)) or ()),
                f"all rows on {name}",
            )
