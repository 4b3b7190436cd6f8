covey: 6
controller: exec
classes:
  Sysctl:
    version: 1
    summary: A kernel parameter. After a boot, it is set when the node joins its cluster.
    key: [Name]
    attributes:
      Name:  {type: string, kind: persistent, summary: 'Name, such as net.ipv4.ip_forward.'}
      Value: {type: string, kind: persistent, writable: true, required: true, summary: 'Value, with single spaces.'}
    discover: {every: 1m}
    exec:
      get: [sh, -c, 'sysctl -e -- "$COVEY_KEY_Name" | sed "s/^[^=]*= /Value=/; s/\t/ /g"']
      set: [sysctl, -w, --, '{key.Name}={Value}']
