"""A realistic group, `[mount, address, PostgreSQL, nginx]`, beside three small services, and the faults that need it.

All units have `Restart=always`, and each host has a fence device that takes one session at a time.
"""

import os
import signal
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import yaml

from support.failover.site import NAMES

from .checker import Parts
from .cluster import SERVICE, DatabaseCluster, Variant
from .faults import Fault, Round, send_signal, suspended

MOUNT_POINT, DEVICE = "/opt/site", "/dev/site"
WORKERS = ("worker1", "worker2", "worker3")
RESTART_ALWAYS = "Restart=always\nRestartSec=100ms"

NGINX_CONFIGURATION = f"""\
pid /run/nginx.pid;
error_log stderr;
events {{}}
http {{
    access_log off;
    client_body_temp_path /run; proxy_temp_path /run; fastcgi_temp_path /run; uwsgi_temp_path /run; scgi_temp_path /run;
    server {{ listen 80; root {MOUNT_POINT}; }}
}}
"""

FILES = {
    "/run/nginx.conf": NGINX_CONFIGURATION,
    "/run/systemd/system/postgresql@15-main.service.d/restart.conf": f"[Service]\n{RESTART_ALWAYS}",
    "/run/systemd/system/nginx.service": "[Service]\n"
    f'ExecStart=/usr/sbin/nginx -e stderr -c /run/nginx.conf -g "daemon off;"\n{RESTART_ALWAYS}',
    "/run/systemd/system/broken.service": "[Service]\nType=oneshot\nRemainAfterExit=yes\nExecStart=/bin/false",
    "/run/systemd/system/worker@.service": f"[Service]\nExecStart=/opt/%i infinity\n{RESTART_ALWAYS}",
}

BOOT_SCRIPT = "\n".join(
    [
        *(f"mkdir -p {Path(path).parent}; echo '{content}' > {path}" for path, content in FILES.items()),
        *(f"cp /bin/sleep /opt/{worker}" for worker in WORKERS),
        f"mkdir {MOUNT_POINT}",
        "ln -s /bin/true /usr/local/bin/modprobe",  # The agent insists on it, but a host must not load modules.
        "(cd /usr/local/bin; exec sleep infinity) &",  # A shutdown would otherwise unmount that directory at once.
        "systemctl daemon-reload\n",
    ]
)

GROUP = Variant("group", "cluster.yaml", BOOT_SCRIPT)
MOUNT = {"class": "OcfHeartbeatFilesystem", "key": "site"}
NGINX = {"class": "Service", "key": "nginx"}


class GroupCluster(DatabaseCluster):
    """The example's cluster file with the additions of this module."""

    def __init__(self) -> None:
        super().__init__(GROUP, fencing=True)

    def boot_script(self) -> str:
        """Make the shared disk. The client's namespace keeps it mounted, so the loop device is released with that."""
        directory = self.hosts.directory
        self.hosts.network.client.run(
            f"""cd {directory}; truncate -s 32M site.img; mkfs.ext4 -q site.img
            mkdir site; mount -o loop site.img site"""
        )
        device = Path(f"/proc/{self.hosts.network.client.pid}/root{directory}/site").stat().st_dev
        return f"""{super().boot_script()}
            mknod {DEVICE} b {os.major(device)} {os.minor(device)}
            ln -s {self.switches.agent} /usr/local/bin/\n"""

    def extend_cluster_file(self, content: dict[str, Any]) -> None:
        content["controllers"]["ocf"]["options"]["agents"]["site"] = {
            "agent": "ocf:heartbeat:Filesystem",
            "parameters": {"device": DEVICE, "directory": MOUNT_POINT, "fstype": "ext4"},
        }
        units = content["controllers"]["service"]["options"]["units"]
        units += ["nginx", "broken", *(f"worker@{worker}" for worker in WORKERS)]
        content["failover"][SERVICE]["resources"] = [MOUNT, *content["failover"][SERVICE]["resources"], NGINX]
        for worker in WORKERS:
            content["failover"][worker] = {"resources": [{"class": "Service", "key": f"worker@{worker}"}]}
        content["fencing"] = self.switches.devices()

    def service_parts(self) -> dict[str, Parts]:
        services = super().service_parts()
        services[SERVICE]["the mount"] = lambda name: self.hosts.has_mount(name, MOUNT_POINT)
        services[SERVICE]["nginx"] = lambda name: self.hosts.processes_named(name, "nginx")
        for worker in WORKERS:
            services[worker] = {worker: lambda name, worker=worker: self.hosts.processes_named(name, worker)}
        return services

    def wait_until_settled(self) -> None:
        super().wait_until_settled()
        self.wait(lambda: self.hosts.processes_named(self.owner, "nginx"), "nginx")
        self.wait(lambda: all(map(self.hosts_of, WORKERS)), "the workers")

    def hosts_of(self, worker: str) -> list[str]:
        return [name for name in NAMES if self.hosts.processes_named(name, worker)]


class GroupRound(Round):
    """The faults and edits that need a `GroupCluster`."""

    cluster: GroupCluster

    def lose_power_with_all_services(self) -> None:
        for worker in WORKERS:
            if self.cluster.hosts_of(worker) != [self.owner]:
                self.cluster.run_covey(self.owner, f"failover move {worker} --to {self.owner}")
        self.lose_power()

    def busy_mount_and_move(self) -> None:
        self._occupy_mount()
        self.move()

    def busy_mount_and_partition(self) -> None:
        self._occupy_mount()
        self.partition()

    def stuck_stop_and_hang_daemon(self) -> None:
        """systemd would restart the database after the guard's kill."""
        with suspended(self._checkpointer()):
            self.hang_daemon()

    # What must leave the database alone

    def kill_nginx(self) -> None:
        self.must_not_restart = True
        send_signal(self.hosts.processes_named(self.owner, "nginx"), signal.SIGKILL)
        self._observe()
        self._clear_failures()

    def remove_nginx(self) -> None:
        with self._edited_file() as content:
            content["failover"][SERVICE]["resources"].remove(NGINX)
            self._apply(content)
            self.cluster.wait(lambda: not self.hosts.processes_named(self.owner, "nginx"), "nginx to stop")

    def append_broken_unit(self) -> None:
        with self._edited_file() as content:
            content["failover"][SERVICE]["resources"].append({"class": "Service", "key": "broken"})
            self._apply(content)
            self._observe()

    def misspell_read_command(self) -> None:
        with self._edited_file() as content:
            content["controllers"]["exec"]["options"]["classes"]["PostgresqlQuery"]["exec"]["command"][0] = "shh"
            self._write(content)
            self.hosts[self.standby].run("if covey cluster apply /etc/covey/edited.yaml; then exit 1; fi")

    # Building blocks

    def _occupy_mount(self) -> None:
        """Start a process in the mount that ignores SIGTERM, as a login shell does."""
        shell = "sh -c 'trap \"\" TERM; exec sleep infinity'"
        self.hosts[self.owner].run(
            f"systemd-run --collect --service-type=exec --working-directory={MOUNT_POINT} {shell}"
        )

    @contextmanager
    def _edited_file(self) -> Iterator[dict[str, Any]]:
        """Yield the cluster file's content, and afterwards apply the original again."""
        self.must_not_restart = True
        original = self.cluster.cluster_file.read_text()
        yield yaml.safe_load(original)
        self._apply(yaml.safe_load(original))
        self._observe(5)

    def _write(self, content: dict[str, Any]) -> None:
        (self.hosts[self.standby].directory / "etc-covey" / "edited.yaml").write_text(yaml.safe_dump(content))

    def _apply(self, content: dict[str, Any]) -> None:
        self._write(content)
        self.cluster.run_covey(self.standby, "cluster apply /etc/covey/edited.yaml --no-wait")


GROUP_WEIGHTS: dict[Fault, int] = {
    GroupRound.lose_power_with_all_services: 2,
    GroupRound.busy_mount_and_move: 1,
    GroupRound.busy_mount_and_partition: 2,
    GroupRound.stuck_stop_and_hang_daemon: 1,
    Round.restart_service: 1,
    GroupRound.kill_nginx: 1,
    GroupRound.remove_nginx: 1,
    GroupRound.append_broken_unit: 1,
    GroupRound.misspell_read_command: 1,
    Round.restart_node: 1,
    Round.stuck_stop_and_partition: 1,
    Round.stop_daemon: 1,
    Round.shut_down: 1,
    Round.lose_standby: 1,
}
