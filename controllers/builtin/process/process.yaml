covey: 1
controller: process
classes:
  Process:
    version: 1
    summary: Watched processes that match a name or command line.
    key: [Name]
    attributes:
      Name:        {type: string, kind: persistent, summary: Configured resource name.}
      ProcessName: {type: string, kind: persistent, summary: Process name; null if matched by command line.}
      Pattern:     {type: string, kind: persistent, summary: Command line pattern; null if matched by name.}
      Count:       {type: uint32, kind: dynamic, summary: Number of running processes.}
      Pids:        {type: [uint32], kind: dynamic, summary: Sorted process ids.}
      CpuPercent:  {type: float64, kind: dynamic, unit: '%', summary: Combined usage of one CPU since the previous read; initially null.}
      Memory:      {type: uint64, kind: dynamic, unit: By, summary: Combined resident memory; shared pages count per process.}
      StartTime:   {type: timestamp, kind: dynamic, summary: 'Start time of the oldest process, or null.'}
    actions:
      Signal:
        summary: Signal each matching process. Never signals the local daemon.
        arguments: {Signal: {type: string, default: TERM, summary: 'A name or a number: TERM, HUP, 9.'}}
        result: {Sent: {type: uint32, summary: Number of processes signalled.}}
        effects: [Count, Pids]
    discover: {every: 5m}
    poll: {every: 10s}
