covey: 1
networks:
  main: {priorities: {registry: 2}}
subnets:
  datacenter: {prefix: 10.0.0.0/16, network: main}
conditions:
  disk-full:
    class: FileSystem
    select: '!ReadOnly && (MountPoint == "/" || !(Type in ["overlay", "fuse.fuse-overlayfs"]))'
    event: PercentUsed > 90
    rearm: PercentUsed < 80
    for: 30s
    severity: critical
    responses: [log-it]
responses:
  log-it: {log: warning, on: both}
