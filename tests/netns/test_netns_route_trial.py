"""Three registry servers on two networks, with nftables rules on the network that a change would leave them."""

import shutil
from contextlib import closing
from pathlib import Path

import pytest
from support.nodes.netns_cluster import NetCluster, can_build_network

pytestmark = pytest.mark.skipif(
    not (can_build_network() and shutil.which("nft")), reason="needs root, namespaces and nft(8)"
)

FILE = """\
covey: 1
networks:
  front: {priorities: {registry: 0, liveness: 0}}
subnets:
  first: {prefix: 10.78.1.0/24, network: front}
"""


def test_the_registry_moves_to_a_network_only_once_it_works(tmp_path: Path):
    file = tmp_path / "cluster.yaml"
    file.write_text(FILE)
    with closing(NetCluster(3, 3, networks=2)) as cluster:
        try:
            cluster.up()
            first = cluster[1]
            # Probes and handshakes are small enough to pass the second rule, so `liveness paths` says `ok` for n3.
            cluster.firewall(cluster[2], "input", 'iifname "eth1"')
            cluster.firewall(cluster[3], "input", 'iifname "eth1" meta length > 1000')
            refused = first.covey("-o", "json", "cluster", "apply", str(file))
            assert refused.code == 5
            assert "n1 cannot reach n2 at 10.78.2.2" in refused.error["message"]
            assert "n1 cannot reach n3 at 10.78.2.3" in refused.error["message"]
            for node in cluster:
                assert [network["name"] for network in node.call("dcm", "network_ls")] == ["default"]
                node.call("registry", "put", key="/app/refused", value=node.number)

            cluster.heal()
            applied = first.covey("cluster", "apply", str(file))
            assert applied.code == 0 and "unknown" not in applied.err
            for node in cluster:
                node.wait("the new routes", lambda networks: len(networks) == 2, ask=("dcm", "network_ls"))
                node.call("registry", "put", key="/app/applied", value=node.number)
        finally:
            cluster.show()
