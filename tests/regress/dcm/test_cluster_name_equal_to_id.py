"""A name can never be mistaken for an id, so that `covey cluster undefine ID` cannot remove the wrong cluster."""

import tempfile
from collections.abc import Callable
from pathlib import Path

import pytest
from covey import errors
from covey.bus.rpc.client import connect
from covey.components.dcm.definitions import NetworkTable
from covey.components.dcm.network.topology import Networks
from covey.components.dcm.network.validation import define_network, define_subnet
from covey.components.dcm.node.state import new_id
from support.nodes.in_process import define_cluster, retry_until, running, until_phase
from support.nodes.with_fake_dcm import free_port

ID = new_id()


@pytest.mark.slow
async def test_a_cluster_name_must_not_look_like_an_id() -> None:
    with tempfile.TemporaryDirectory(prefix="cv") as name:
        async with running(Path(name), 1, free_port()) as one:
            with pytest.raises(errors.UsageError, match="looks like an id"):
                await one.call("dcm", "cluster_define", name=ID)
            await define_cluster(one)
            for taken in (ID, ID.upper()):
                with pytest.raises(errors.UsageError, match="looks like an id"):
                    await one.call("dcm", "cluster_modify", name=taken)


@pytest.mark.parametrize(
    "define",
    [
        lambda topology: define_network(topology, ID, new_id(), {}),
        lambda topology: define_subnet(topology, ID, new_id(), "10.1.0.0/16", "default"),
    ],
    ids=["network", "subnetwork"],
)
def test_a_network_or_subnetwork_name_must_not_look_like_an_id(define: Callable[[Networks], NetworkTable]) -> None:
    with pytest.raises(errors.UsageError, match="looks like an id"):
        define(Networks(NetworkTable(), {}))


@pytest.mark.slow
async def test_an_id_takes_precedence_over_an_existing_cluster_with_that_name() -> None:
    with tempfile.TemporaryDirectory(prefix="cv") as name:
        folder = Path(name)
        async with running(folder, 1, free_port()) as one:
            lab = await define_cluster(one)
            await one.call("dcm", "node_offline", wait=True)
            night = (await one.call("dcm", "cluster_define", name="night"))["id"]
            await until_phase(one, "online")
            async with connect(folder / "n1", name="older", component=True) as bus:
                named = {"op": "put", "key": "/cluster/definition", "value": {"name": lab, "id": night}}
                await retry_until(lambda: bus.call("registry", "txn", compare=[], then=[named]), lambda _: True)
            await retry_until(lambda: one.call("dcm", "cluster_status"), lambda status: bool(status["name"] == lab))
            with pytest.raises(errors.NotFound, match="not in lab"):
                await one.call("dcm", "cluster_undefine", which=lab, force=True, timeout=30)
            assert len(await one.call("dcm", "cluster_ls")) == 2
