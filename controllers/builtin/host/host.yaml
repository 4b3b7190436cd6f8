covey: 1
controller: host
classes:
  Host:
    version: 1
    summary: The operating system instance that runs a node.
    key: [Name]
    attributes:
      Name:            {type: string, kind: persistent, summary: Host name.}
      OsName:          {type: string, kind: persistent, summary: Operating system or distribution.}
      OsVersion:       {type: string, kind: persistent, summary: OS version; empty for a rolling distribution.}
      Kernel:          {type: string, kind: persistent, summary: Release of the running kernel.}
      Architecture:    {type: string, kind: persistent, summary: 'Instruction set: x86_64, aarch64, …'}
      CpusLogical:     {type: uint32, kind: persistent, summary: Logical CPUs.}
      CpusPhysical:    {type: uint32, kind: persistent, summary: Physical cores; null if unknown.}
      MemoryTotal:     {type: uint64, kind: persistent, unit: By, summary: Total usable memory.}
      SwapTotal:       {type: uint64, kind: persistent, unit: By, summary: Swap space.}
      BootTime:        {type: timestamp, kind: persistent, summary: When the operating system started.}
      MemoryAvailable: {type: uint64, kind: dynamic, unit: By, summary: Memory available without swapping.}
      MemoryUsed:      {type: uint64, kind: dynamic, unit: By, summary: MemoryTotal minus MemoryAvailable.}
      SwapUsed:        {type: uint64, kind: dynamic, unit: By, summary: Swap space in use.}
      Load1:           {type: float64, kind: dynamic, summary: Load average over 1 minute.}
      Load5:           {type: float64, kind: dynamic, summary: Load average over 5 minutes.}
      Load15:          {type: float64, kind: dynamic, summary: Load average over 15 minutes.}
      CpuPercent:      {type: float64, kind: dynamic, unit: '%', summary: Usage of all CPUs since the previous read; initially null.}
      Uptime:          {type: duration, kind: dynamic, summary: Time since BootTime.}
      Processes:       {type: uint32, kind: dynamic, summary: Number of processes.}
    discover: {every: 5m}
    poll: {every: 10s}
