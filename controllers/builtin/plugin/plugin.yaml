covey: 4
controller: plugin
classes:
  Plugin:
    version: 1
    summary: A plugin of a node. The cluster ships those that are declared.
    key: [Name]
    change_role: admin
    change_deadline: 10m
    attributes:
      Name:    {type: string, kind: persistent, summary: The name of an entry point of its package.}
      Package: {type: content, kind: persistent, writable: true, optional: true, summary: 'The package that the cluster ships: {source: PATH} or {requirement: TEXT}.'}
      Version: {type: string, kind: persistent, optional: true, summary: The version of its package.}
      Digest:  {type: string, kind: dynamic, optional: true, summary: A digest of the files and libraries that it has loaded. A built-in plugin has none.}
      State:   {type: string, kind: dynamic, optional: true, summary: Its state as in `covey plugin ls`.}
      Pid:     {type: uint32, kind: dynamic, optional: true, summary: The id of its process.}
      Unmet:   {type: [string], kind: dynamic, summary: The requirements that the installed libraries do not meet.}
    discover: {every: 10m}  # The DCM also asks for a discovery after each change.
