"""Declared units of a real systemd."""

import json
import shlex
import sys
from typing import Any

import pytest
import yaml
from support.nodes import service_driver
from support.nodes.systemd_shell import SystemdShell, systemd_shell
from support.waiting import block_until

__all__ = ["systemd_shell"]  # fixtures

DAEMON = "[Service]\nExecStart=/bin/sleep 1000\n"
INSTALL = "[Install]\nWantedBy=multi-user.target\n"
ONESHOT = "[Service]\nType=oneshot\nExecStart=/bin/true\n"


def test_set_changes_what_it_can_and_explains_the_rest(systemd_shell: SystemdShell) -> None:
    systemd_shell.add_units(
        {
            "static.service": DAEMON,
            "masked.service": "",
            "slow@.service": DAEMON + "ExecStartPre=/bin/sleep 0.3\n" + INSTALL,
            "real.service": DAEMON + INSTALL + "Alias=alias.service\n",
            "once.service": ONESHOT,
            "stays.service": ONESHOT + "RemainAfterExit=yes\n",
            "loop.service": "[Service]\nExecStart=/bin/sleep 0.1\nRestart=always\n",
        }
    )
    (systemd_shell.directory / "outside.service").write_text(DAEMON + INSTALL)
    systemd_shell.run('systemctl enable real "$PWD/outside.service"')
    expected = {
        "static:StartAtBoot=false": None,
        "static:StartAtBoot=true": "static.service is static, so systemctl cannot enable it",
        "masked:ShouldRun=true": "masked.service is masked",
        "absent:ShouldRun=false": None,
        "absent:StartAtBoot=true": "the unit absent.service does not exist",
        "slow@a:ShouldRun=true": None,
        "slow@a:StartAtBoot=true": None,
        "alias:ShouldRun=true": None,
        "alias:StartAtBoot=false": "would remove its alias",
        "real:ShouldRun=false": None,
        "real:StartAtBoot=false": None,
        "outside:StartAtBoot=false": None,
        "outside:ShouldRun=true": None,
        "once:ShouldRun=true": "does not stay active",
        "stays:ShouldRun=true": None,
        "loop:ShouldRun=true": "loop.service did not stay running",
        "loop:ShouldRun=false": None,
    }
    command = shlex.join([sys.executable, "-P", service_driver.__file__, "{}", *expected])
    for (step, message), result in zip(expected.items(), json.loads(systemd_shell.run(command)), strict=True):
        assert result is None if message is None else message in str(result), (step, result)
    assert systemd_shell.run("systemctl is-enabled slow@a real outside").split() == ["enabled", "disabled", "linked"]
    assert systemd_shell.run("systemctl is-active slow@a real stays").split() == ["active", "inactive", "active"]


@pytest.mark.extended
def test_a_declared_unit_is_kept_running_and_left_alone_afterwards(systemd_shell: SystemdShell) -> None:
    shell = systemd_shell

    def apply(options: str = "", **sections: Any) -> str:
        (shell.directory / "cluster.yaml").write_text(yaml.safe_dump({"covey": 1, **sections}))
        return shell.run(f"covey cluster apply cluster.yaml {options} 2>&1 || echo refused")

    def is_kept() -> bool:
        return shell.succeeds("systemctl is-enabled web; systemctl is-active web")

    shell.add_units({"web.service": DAEMON + INSTALL})
    shell.start_node()
    web = {"class": "Service", "values": {"Name": "web", "StartAtBoot": True, "ShouldRun": True}}
    assert "refused" not in apply("--wait", resources={"web": web})
    assert is_kept()
    shell.run("systemctl disable web; systemctl kill --signal=KILL web")
    block_until(is_kept, "the correction", timeout=20)

    shell.run("sed -i s/1000/2000/ /run/systemd/system/web.service; covey resource run Service web Restart")
    assert "2000" in shell.show("web", "ExecStart")

    def unit(text: str, key: str = "web") -> dict[str, Any]:
        values = {"Path": "/run/systemd/system/web.service", "Template": text + INSTALL}
        on_change = [{"class": "Service", "key": key, "action": "Restart"}]
        return {"unit": {"class": "File", "values": values, "on_change": on_change, "rollout": {"timeout": "30s"}}}

    assert "while there is no wbe.service" in apply("--plan", resources=unit(DAEMON, "wbe"))
    assert "did not stay running" in apply("--wait --yes", resources=unit(DAEMON.replace("1000", "--broken")))
    assert "2000" in shell.show("web", "ExecStart") and is_kept()

    site = unit("")["unit"] | {"values": {"Path": "/run/site", "Content": ""}}
    assert "refused" not in apply("--wait --prune --yes", resources={"site": site, "web": web})
    invocation = shell.show("web", "InvocationID")
    assert "may restart" in apply("--prune --undefine --plan", resources={})
    assert "refused" not in apply("--prune --undefine --yes", resources={})
    assert shell.show("web", "InvocationID") != invocation
    assert is_kept()

    shell.add_units({"a.service": DAEMON, "b.service": "[Unit]\nRequires=a.service\n" + DAEMON})
    units = {name: {"class": "Service", "values": {"Name": name, "ShouldRun": name == "b"}} for name in "ab"}
    units["b"]["rollout"] = {"timeout": "10s"}
    assert apply("--wait --yes", resources=units).endswith("refused"), "b needs what a forbids"
