"""A real user without a role, whose uid the kernel reports, against real daemons."""

import json
import os
import subprocess
import sys

import pytest
from support.bus.other_users import UID, USER

pytestmark = [pytest.mark.cluster, pytest.mark.skipif(os.getuid() != 0, reason="only root can become another user")]

PROGRAM = f"""\
import os, sys, time
import covey

with covey.connect_sync(sys.argv[1]):  # This loads the modules while they are readable.
    os.setuid({UID})
with covey.connect_sync(sys.argv[1]) as bus, bus.lock("shop.report"):
    for key in ("/app/shop/a", "/app/mail/a"):
        try:
            bus.registry.put(key, 1)
        except covey.Denied as error:
            print(error.hint)
        try:
            print(bus.registry.get(key).value)
        except covey.Denied as error:
            print(error.hint)
    with bus.registry.mirror("/app/shop/", int) as settings:
        bus.registry.put("/app/shop/a", 2)
        while settings["a"] != 2:
            time.sleep(0.01)
        print(settings.is_current)
"""


def test_a_user_without_a_role_uses_only_the_keys_of_its_application(cluster) -> None:
    first, second = nodes = cluster(2)
    nodes.folder.chmod(0o755)
    file = nodes.folder / "applications.yaml"
    entry = {"users": [USER], "keys": ["/app/shop/"], "locks": ["shop.*"]}
    file.write_text(json.dumps({"covey": 1, "applications": {"shop": entry}}))
    applied = first.covey("cluster", "apply", str(file))
    assert applied.code == 0, applied.err
    command = [sys.executable, "-c", PROGRAM, str(second.state)]
    result = subprocess.run(command, capture_output=True, text=True, timeout=60, check=False)
    hint = "add '/app/mail/' to `applications.shop.keys` in the cluster file"
    assert result.stdout.splitlines() == ["1", hint, hint, "True"], result.stderr
    assert [item["key"] for item in first.call("registry", "ls", prefix="/app/")["items"]] == ["/app/shop/a"]
