covey: 1
controller: filesystem
classes:
  FileSystem:
    version: 1
    summary: A mounted file system as listed by df.
    key: [MountPoint]
    attributes:
      MountPoint:        {type: string, kind: persistent, summary: Mount point.}
      Device:            {type: string, kind: persistent, summary: Backing device or source.}
      Type:              {type: string, kind: persistent, summary: 'File system type, such as ext4 or nfs4.'}
      ReadOnly:          {type: bool, kind: persistent, summary: Whether it is mounted read-only.}
      Size:              {type: uint64, kind: persistent, unit: By, summary: Total size; null while the mount is unresponsive.}
      Used:              {type: uint64, kind: dynamic, unit: By, summary: Space in use.}
      Available:         {type: uint64, kind: dynamic, unit: By, summary: Space available to unprivileged users.}
      PercentUsed:       {type: uint32, kind: dynamic, unit: '%', summary: 'Used / (Used + Available), rounded up, as df does.'}
      InodesTotal:       {type: uint64, kind: dynamic, summary: Total inodes; 0 if not fixed.}
      InodesUsed:        {type: uint64, kind: dynamic, summary: Inodes in use.}
      InodesPercentUsed: {type: uint32, kind: dynamic, unit: '%', summary: 'InodesUsed / InodesTotal, rounded up; null without a fixed number.'}
    discover: {every: 1m}
    poll: {every: 30s}
