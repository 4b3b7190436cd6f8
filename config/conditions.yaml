# Example conditions. Keep those you need, adjust the thresholds, and define them from any node:
#
#     covey condition define conditions.yaml
#     covey condition test disk-full          # evaluate against the current resources
#
# A condition fires once when `event` is true and re-arms when `rearm` is true (default: when `event` is false).
#
# An alert stays open when its resource disappears, so `select` skips the mounts and interfaces of containers.
# An overlay mount only repeats the figures of the disk beneath it. In a container, `/` is the only view of that disk.
covey: 1
conditions:
  # This replaces the built-in condition, which has no responses.
  resource-unreadable:
    summary: A resource cannot be read.
    class: '*'
    event: 'unreadable()'
    for: 30s
    responses: [say]
  disk-full:
    summary: A file system is nearly full.
    class: FileSystem
    select: '!ReadOnly && (MountPoint == "/" || !(Type in ["overlay", "fuse.fuse-overlayfs"]))'
    event: 'PercentUsed > 90'
    rearm: 'PercentUsed < 85'
    severity: critical
    responses: [say]
  disk-fills-fast:
    summary: File system usage rose by more than five percentage points between polls.
    class: FileSystem
    select: '!ReadOnly && (MountPoint == "/" || !(Type in ["overlay", "fuse.fuse-overlayfs"]))'
    event: 'PercentUsed - PercentUsed@prev > 5'
    responses: [say]
  inodes-short:
    summary: A file system is running out of inodes.
    class: FileSystem
    select: 'MountPoint == "/" || !(Type in ["overlay", "fuse.fuse-overlayfs"])'
    event: 'InodesPercentUsed > 90'
    rearm: 'InodesPercentUsed < 85'
    responses: [say]
  memory-short:
    summary: Less than 10% of memory is available.
    class: Host
    event: 'MemoryAvailable * 10 < MemoryTotal'
    rearm: 'MemoryAvailable * 8 > MemoryTotal'
    for: 1m
    severity: critical
    responses: [say]
  swapping:
    summary: More than half of the swap space is in use.
    class: Host
    select: 'SwapTotal > 0B'
    event: 'SwapUsed * 2 > SwapTotal'
    responses: [say]
  processors-busy:
    summary: CPU usage is persistently high.
    class: Host
    event: 'CpuPercent > 95'
    rearm: 'CpuPercent < 80'
    samples: 8 of 10
    responses: [say]
  machine-restarted:
    summary: The host booted recently.
    class: Host
    event: 'Uptime < 5m'
    severity: info
    responses: [say]
  too-many-processes:
    summary: The process count is unusually high.
    class: Host
    event: 'Processes > 5000'
    rearm: 'Processes < 4000'
    responses: [say]
  adapter-down:
    summary: A network interface that was up has lost its carrier.
    class: Adapter
    select: >-
      !(Name =~ "veth*" || Name =~ "cali*" || Name =~ "lxc*" || Name =~ "cni*" || Name =~ "docker*"
      || Name =~ "podman*" || Name =~ "br-[0-9a-f][0-9a-f][0-9a-f][0-9a-f]????????")
    event: 'Up@prev && !Up'
    rearm: 'Up'
    severity: critical
    responses: [say]
  packets-damaged:
    summary: Receive errors are rising. Check the cable and the port.
    class: Adapter
    event: 'ErrorsIn - ErrorsIn@prev > 10'
    responses: [say]
  packets-dropped:
    summary: Incoming packets are being dropped.
    class: Adapter
    select: >-
      !(Name =~ "veth*" || Name =~ "cali*" || Name =~ "lxc*" || Name =~ "cni*" || Name =~ "docker*"
      || Name =~ "podman*" || Name =~ "br-[0-9a-f][0-9a-f][0-9a-f][0-9a-f]????????")
    event: 'DropsIn - DropsIn@prev > 1000'
    responses: [say]
  process-gone:
    summary: A watched process is not running.
    class: Process
    event: 'Count == 0'
    for: 10s
    severity: critical
    responses: [say]
  service-failed:
    summary: A service has failed.
    class: Service
    event: 'ActiveState == "failed"'
    severity: critical
    responses: [say]
  service-restarts:
    summary: systemd is restarting a service repeatedly.
    class: Service
    event: 'Restarts - Restarts@prev > 2'
    responses: [say]
responses:
  say:
    summary: 'Log on the resource''s node. Alternatives: `webhook: URL`, `command: [PROGRAM, …]`, `event: app.TOPIC`.'
    log: warning
    on: both
