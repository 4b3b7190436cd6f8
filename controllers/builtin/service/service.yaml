covey: 4
controller: service
classes:
  Service:
    version: 4
    format: 1
    summary: A systemd service, socket, mount or timer.
    key: [Name]
    change_role: admin
    change_deadline: 15m
    attributes:
      Name:        {type: string, kind: persistent, summary: 'Unit name, such as ssh.service.'}
      Description: {type: string, kind: persistent, summary: Unit description.}
      StartAtBoot: {type: bool, kind: dynamic, writable: true, summary: Whether the unit is enabled. Setting it enables or disables the unit.}
      ShouldRun:   {type: bool, kind: dynamic, writable: true, summary: Whether the unit is running. Setting it starts or stops the unit.}
      LoadState:   {type: string, kind: dynamic, summary: 'loaded, not-found, masked or error.'}
      ActiveState: {type: string, kind: dynamic, summary: 'active, inactive, failed, activating, …'}
      SubState:    {type: string, kind: dynamic, summary: 'Detailed state, such as running, exited or dead.'}
      Enabled:     {type: string, kind: dynamic, summary: 'Unit file state, such as enabled, disabled or static; null without a file.'}
      MainPid:     {type: uint32, kind: dynamic, summary: 'Main process id, or null.'}
      Memory:      {type: uint64, kind: dynamic, unit: By, summary: Memory usage; null without memory accounting.}
      Restarts:    {type: uint32, kind: dynamic, summary: Number of automatic restarts.}
      StartTime:   {type: timestamp, kind: dynamic, summary: When the unit became active; null if inactive.}
      WantedBy:    {type: [string], kind: dynamic, summary: Loaded units that start this unit along with themselves.}
      StartedBy:   {type: [string], kind: dynamic, summary: 'Other units that start it or a part, by a dependency or as an armed socket, timer, path or automount.'}
      BusActivation: {type: string, kind: dynamic, summary: 'The file by which D-Bus starts it on demand, or null.'}
      Daemons:     {type: [string], kind: dynamic, summary: 'The unit and its parts, without mounts and services that remain active without a process.'}
      Where:       {type: string, kind: dynamic, summary: 'The mount point of a mount, or null.'}
      Aliases:     {type: [string], kind: dynamic, summary: Other names of the unit.}
      Umbrella:    {type: [string], kind: dynamic, summary: 'The services that this unit groups, if it runs nothing itself.'}
      ControlGroups: {type: [string], kind: dynamic, summary: 'The cgroups of the unit and its parts, relative to the cgroup v2 mount point.'}
      Populated:   {type: bool, kind: dynamic, summary: Whether a process is in one of those cgroups; null if unknown.}
    actions:
      Start:   {summary: Start the unit and wait until it is active., deadline: 2m, effects: [ActiveState, ShouldRun]}
      Stop:    {summary: Stop the unit and verify that it and its parts have stopped., deadline: 2m, effects: [ActiveState, ShouldRun]}
      Restart:
        summary: Restart the unit.
        arguments: {UnlessStopped: {type: bool, default: false, summary: Skip an inactive unit; fail unless any other stays active.}}
        deadline: 4m
        effects: [ActiveState]
      Reload:
        summary: Reload the configuration of the unit.
        arguments: {UnlessStopped: {type: bool, default: false, summary: Skip an inactive or failed unit; fail unless any other stays active.}}
        deadline: 2m
        effects: [ActiveState]
    discover: {every: 5m}
    poll: {every: 30s}
