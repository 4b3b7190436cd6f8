"""A planned stop of a real PostgreSQL keeps its unlogged tables, also beside a replica of the previous release."""

import json
from contextlib import closing

import pytest
from support.postgresql import needs_postgresql
from upgrade.databases import SERVICE, Databases
from upgrade.mixed_cluster import CURRENT, form_with_three_servers, nodes_of
from upgrade.releases import PREVIOUS

pytestmark = [pytest.mark.long, needs_postgresql]


def test_a_stop_and_a_start_keep_unlogged_tables() -> None:
    with (
        nodes_of(CURRENT, CURRENT, PREVIOUS, isolation="inline", hardware=True) as cluster,
        closing(Databases(cluster)) as databases,
    ):
        form_with_three_servers(cluster)
        cluster.wait_ready()
        node = cluster[1]
        node.call("dcm", "cluster_apply", text=json.dumps({"covey": 1, "failover": databases.service()}), timeout=60)
        databases.wait_until_redundant(node, "n1")
        primary = databases.servers["n1"]
        primary.sql("CREATE UNLOGGED TABLE cache AS SELECT 7")

        outages = [(["failover", "stop", SERVICE], ["failover", "start", SERVICE])]
        outages.append((["cluster", "offline", "--wait"], ["cluster", "online", "--wait"]))
        for row, commands in enumerate(outages):
            for command in commands:
                result = node.covey(*command)
                assert result.code == 0, result.err
            databases.wait_until_redundant(node, "n1")
            assert primary.sql("TABLE cache") == [7]
            primary.write(row)
            databases.check_rows([row])
