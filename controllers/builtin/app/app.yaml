covey: 6
controller: app
classes:
  App:
    version: 1
    summary: An app that the node keeps running.
    key: [Name]
    change_role: admin
    change_deadline: 20m  # The longest StopTimeout, and the time to unpack a package and to start it.
    attributes:
      Name:        {type: string, kind: persistent, summary: Its name in the log.}
      Version:     {type: string, kind: persistent, optional: true, summary: The version of its package.}
      State:       {type: string, kind: dynamic, enum: [starting, running, waiting, stopping, stopped], summary: It is waiting between a crash and the next start.}
      Pid:         {type: uint32, kind: dynamic, optional: true, summary: The id of its process.}
      Restarts:    {type: uint32, kind: dynamic, summary: How often it was restarted after a crash since the node came online.}
      Error:       {type: string, kind: dynamic, optional: true, summary: Why it last crashed or could not be deployed.}
      Crashing:    {type: bool, kind: dynamic, summary: Whether it has crashed five times without running for a minute in between.}
      Package:     {type: content, kind: persistent, writable: true, optional: true, summary: 'The package that the cluster ships: {source: PATH} or {requirement: TEXT}.'}
      Run:         {type: string, kind: persistent, writable: true, summary: 'MODULE:NAME, as for `covey run`.'}
      User:        {type: string, kind: persistent, writable: true, default: null, summary: The user that it runs as. A node that runs as root demands one.}
      Environment: {type: map, values: any, kind: persistent, writable: true, default: {}, summary: 'Its variables; {file: PATH} is a secret on the node.'}
      Overlap:     {type: bool, kind: persistent, writable: true, default: true, summary: Whether a new copy starts before the old one stops.}
      StopTimeout: {type: duration, kind: persistent, writable: true, min: 1s, max: 10m, default: 130s, summary: How long a copy may take to stop before it is killed.}
    actions:
      Restart: {summary: Replace the running copy as a deployment does., deadline: 20m, effects: [State, Pid]}
    discover: {every: 1m}
    poll: {every: 2s}
