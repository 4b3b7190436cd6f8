"""What a tagged command leaves behind can be found and killed."""

import asyncio
import secrets
import signal
from concurrent.futures import ThreadPoolExecutor

import covey
import psutil
import pytest
from covey.components.management.failover.host.processes import Targets, kill_targets
from covey.controllers.commands import process_tags
from support.waiting import block_until


def has_ended(process: psutil.Process) -> bool:
    try:
        return process.status() == psutil.STATUS_ZOMBIE
    except psutil.NoSuchProcess:
        return True


@pytest.mark.slow
def test_without_cgroups_a_kill_finds_a_daemon_that_has_shed_its_tag(monkeypatch) -> None:
    monkeypatch.setattr(process_tags, "delegated_cgroup", lambda: None)
    tag = secrets.token_hex()
    with process_tags.tagging_commands(tag):
        result = covey.run_command(["env", "-i", "sh", "-c", "setsid sleep 100 >&- 2>&- & echo $!"], timeout=60)
    daemon = psutil.Process(int(result.output))
    with ThreadPoolExecutor() as threads:
        assert asyncio.run(kill_targets(Targets(tag=tag[:-1]), threads)) == (0, [])
        assert asyncio.run(kill_targets(Targets(tag=tag), threads)) == (2, [])  # with its keeper
    block_until(lambda: has_ended(daemon))


@pytest.mark.slow
def test_a_command_enters_the_cgroup_and_keeps_its_arguments_and_errors(tmp_path, monkeypatch) -> None:
    monkeypatch.setattr(process_tags, "delegated_cgroup", lambda: tmp_path)
    with process_tags.tagging_commands("web"):
        script = 'cat; echo "$0$LC_CTYPE" >&2; kill -PIPE -$$'
        result = covey.run_command(["sh", "-c", script, "a  $b"], timeout=60, input="text", env={})
        assert result == covey.CommandResult(-signal.SIGPIPE, "text", "a  $b\n")
        assert (tmp_path / "web/cgroup.procs").read_text().isdigit()
        with pytest.raises(covey.Failed, match="cannot be started"):
            covey.run_command(["./absent"], timeout=60, directory=tmp_path)


@pytest.mark.slow
def test_a_tagged_command_is_killed_with_its_group_at_a_limit(monkeypatch) -> None:
    monkeypatch.setattr(process_tags, "delegated_cgroup", lambda: None)
    tag = secrets.token_hex()
    with process_tags.tagging_commands(tag), pytest.raises(covey.Failed, match="its output exceeded"):
        covey.run_command(["sh", "-c", "sleep 1000 & echo too long; wait"], timeout=60, max_output=1)
    block_until(lambda: not process_tags.find_by_tag_variable(tag))
