covey: 6
controller: redis
classes:
  RedisServer:
    version: 1
    summary: A configured Redis server. Its statistics are null unless it is running, and count from its start.
    key: [Name]
    replication: asynchronous
    attributes:
      Name:           {type: string, kind: persistent, summary: Its name in the controller's options.}
      State:
        type: string
        kind: dynamic
        enum: [running, loading, unreachable, stopped]
        summary: The server's state. It is stopped only if none of its processes exists.
      Port:           {type: uint32, kind: persistent, summary: TCP port for clients.}
      MaxMemory:
        type: uint64
        unit: By
        kind: persistent
        writable: true
        optional: true
        summary: Overrides the option max_memory on this node. Lowering the limit can evict keys.
      MemoryLimit:    {type: uint64, unit: By, kind: dynamic, optional: true, summary: The memory limit in effect; 0 is none.}
      UsedMemory:     {type: uint64, unit: By, kind: dynamic, optional: true, summary: Allocated memory.}
      Clients:        {type: uint32, kind: dynamic, optional: true, summary: Open client connections.}
      Commands:       {type: uint64, kind: dynamic, optional: true, counter: true, summary: Commands processed.}
      Hits:           {type: uint64, kind: dynamic, optional: true, counter: true, summary: Lookups that found their key.}
      Misses:         {type: uint64, kind: dynamic, optional: true, counter: true, summary: Lookups that did not find their key.}
      Evictions:      {type: uint64, kind: dynamic, optional: true, counter: true, summary: Keys evicted at the memory limit.}
      Expirations:    {type: uint64, kind: dynamic, optional: true, counter: true, summary: Keys whose time to live ended.}
      Rejections:     {type: uint64, kind: dynamic, optional: true, counter: true, summary: Connections over maxclients.}
      Received:       {type: uint64, unit: By, kind: dynamic, optional: true, counter: true, summary: Network input.}
      Sent:           {type: uint64, unit: By, kind: dynamic, optional: true, counter: true, summary: Network output.}
      CpuTime:        {type: duration, kind: dynamic, optional: true, counter: true, summary: User and system CPU time.}
      UnsavedChanges: {type: uint64, kind: dynamic, optional: true, summary: Changes since the last snapshot.}
      SaveFailed:     {type: bool, kind: dynamic, optional: true, summary: Whether the last snapshot failed.}
      Uptime:         {type: duration, kind: dynamic, optional: true, summary: Time since the server started.}
      Problem:        {type: string, kind: dynamic, optional: true, summary: Why it is unreachable.}
    actions:
      Start:
        summary: Start the server, and wait until it has loaded its data.
        deadline: 10m
        effects: [State]
      Stop:
        summary: Shut the server down, and wait until all its processes have exited.
        deadline: 5m
        effects: [State]
      Save:
        summary: Write a snapshot with all earlier changes, while the server keeps serving.
        result:
          SavedAt: {type: timestamp, summary: When the snapshot was complete.}
        deadline: 1h
        effects: [UnsavedChanges, SaveFailed]
    discover: {every: 1m}
    poll: {every: 15s}
  RedisDatabase:
    version: 1
    summary: A database that holds keys, in a running server.
    key: [Server, Number]
    attributes:
      Server:       {type: string, kind: persistent, summary: Name of the server.}
      Number:       {type: uint32, kind: persistent, summary: The number that SELECT takes.}
      Keys:         {type: uint64, kind: dynamic, summary: Number of keys.}
      ExpiringKeys: {type: uint64, kind: dynamic, summary: Number of keys that have a time to live.}
    discover: {every: 1m}
    poll: {every: 15s}
