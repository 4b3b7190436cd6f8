"""The handler groups together serve every RPC method of `dcm`, each with its role."""

import os
from contextlib import closing

import pytest
from covey import verb
from covey.bus.rpc.services.service import rpc_methods
from covey.components.dcm.settings import JOIN_TOPICS
from covey.testing import Cluster, running_cluster
from support.bus.other_users import UID
from support.nodes.as_other_user import call_as

ROLES = {
    "look": """
        plugin_listing contributions features node_assess version readiness
        stop_extensions moved_away failover_readiness
        address_ls called cluster_ls cluster_places cluster_status components definition_gone describe doctor
        enrol join_message local network_explain network_ls network_traffic node_ls node_moving node_show
        component_wake components_settled node_verdict ping plugins subnet_ls verdict whereabouts plugins_shipped
    """,
    "operator": """
        cluster_apply cluster_diff cluster_dump cluster_halted_steps cluster_resume cluster_rollback
        cluster_offline cluster_online log_audit log_show network_measure node_offline node_online node_uses
        cluster_drift cluster_history node_boot_log plugin_why settings_status platform
    """,
    "admin": """
        address_define address_modify address_undefine cluster_define cluster_modify cluster_undefine network_define
        network_modify network_priority network_undefine node_define node_forget node_modify node_move node_prepare
        node_send node_tokens node_tokens_cancel node_undefine plugin_block plugin_unblock registry_define_server
        registry_offline registry_online registry_undefine_server reload subnet_define subnet_modify subnet_undefine
        node_readmit node_replace registry_quota plugin_restart plugin_log_level support_report
        daemon_id restart_begin restart_check plugin_switch package_permit
    """,
    "component": """
        cluster_erase network_try node_other_cluster doctor_report health_brief component_troubled
        audit controllers_start define_message function_wait health life plugin_state ready registry_begin renew
        is_rejoining
        locate step extend_stop component_assignment component_raised component_started drift_report settings_commit
        controllers_dependents package_host package_try
        controllers_try controllers_wait controllers_catch_up controller_is_current applications_catch_up
    """,
}


@pytest.mark.system
def test_a_node_serves_exactly_these_methods() -> None:
    with running_cluster() as cluster:
        served = {method["verb"]: method["role"] for method in cluster[1].call("dcm", "describe")}
    assert served == {name: role for role, names in ROLES.items() for name in names.split()}
    on_join_port = sorted(topic.removeprefix("dcm.") for topic in JOIN_TOPICS)
    assert on_join_port == [
        "called",
        "definition_gone",
        "enrol",
        "join_message",
        "moved_away",
        "verdict",
        "whereabouts",
    ]
    assert {served[name] for name in on_join_port} == {"look"}


@pytest.mark.system
@pytest.mark.skipif(os.geteuid() != 0, reason="only root can become another user")
def test_no_method_of_the_read_only_role_shows_a_password_in_the_node_file() -> None:
    methods = ROLES["look"].split()
    with closing(Cluster(1, isolation="inline", hardware=True)) as cluster:
        node = cluster[1]
        agent = "{agent: 'ocf:heartbeat:Dummy', parameters: {password: hunter22}}"
        node.file.write_text(
            node.file.read_text() + f"controllers: {{ocf: {{options: {{agents: {{db: {agent}}}}}}}}}\n"
        )
        cluster.up()
        assert "hunter22" in str(node.call("dcm", "local"))
        cluster.folder.chmod(0o711)
        outcomes = call_as(UID, node.state, *(("dcm", method, {}) for method in methods))
    responses = dict(zip(methods, map(str, outcomes), strict=True))
    assert "'options_withheld': True" in responses["local"]
    assert [method for method, text in responses.items() if "hunter22" in text] == []


def test_two_groups_cannot_serve_one_name() -> None:
    class Group:
        @verb()
        def status(self) -> str:
            return "ok"

    assert rpc_methods(Group())["status"]() == "ok"
    with pytest.raises(ValueError, match="duplicate RPC method 'status'"):
        rpc_methods(Group(), Group())
