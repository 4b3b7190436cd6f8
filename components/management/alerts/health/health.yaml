covey: 2
controller: covey
classes:
  ClusterNode:
    version: 1
    summary: A defined node, as the cluster sees it.
    key: [Name]
    attributes:
      Name:   {type: string, kind: persistent, summary: The node's name.}
      Number: {type: uint32, kind: dynamic, summary: The node's number.}
      State:  {type: string, kind: dynamic, enum: [online, offline, down], summary: 'online, offline (on purpose) or down; null while it is expected to join.'}
      Reason: {type: string, kind: dynamic, summary: Why it is not online.}
      Fenced: {type: string, kind: dynamic, summary: 'How it was fenced, until it rejoins, or an empty string.'}
    poll: {every: 10s}
  ClusterRegistry:
    version: 1
    summary: The registry's fault tolerance.
    key: [Name]
    attributes:
      Name:              {type: string, kind: persistent, summary: Always registry.}
      Servers:           {type: uint32, kind: dynamic, summary: Number of voting servers.}
      FailedServers:     {type: uint32, kind: dynamic, summary: 'Voting servers that are offline, corrupt, far behind or out of disk space.'}
      FailuresTolerated: {type: uint32, kind: dynamic, summary: How many more servers can fail.}
      Reason:            {type: string, kind: dynamic, summary: 'Which servers have failed, and how.'}
      Writable:          {type: bool, kind: dynamic, summary: Whether the registry accepts writes.}
    poll: {every: 10s}
  FailoverService:
    version: 1
    summary: A failover service (see `covey failover ls`).
    key: [Name]
    attributes:
      Name:     {type: string, kind: persistent, summary: The service's name.}
      State:    {type: string, kind: dynamic, enum: [running, starting, stopping, stopped, waiting, failing, blocked, paused, unknown], summary: The service's state.}
      Down:     {type: bool, kind: dynamic, summary: 'Whether it should run and does not, or its commits wait; null while it starts, stops as planned or is paused.'}
      Degraded: {type: bool, kind: dynamic, summary: 'Whether it lacks a replica that keeps up, or an instance has a fault; null while it has no primary to tell.'}
      Enabled:  {type: bool, kind: dynamic, summary: False if an operator stopped or undefined it.}
      Node:     {type: string, kind: dynamic, summary: 'The node that it is on, or an empty string.'}
      Failures: {type: uint32, kind: dynamic, summary: Recent failures on that node.}
      Reason:   {type: string, kind: dynamic, summary: 'Why it is not running, which copies it lacks, or what is wrong with them.'}
      Moved:    {type: string, kind: dynamic, summary: 'Its last move after a failure within ten minutes, or an empty string.'}
      MovedAt:  {type: string, kind: dynamic, summary: 'The time of that move, or an empty string.'}
      Recovered:   {type: string, kind: dynamic, summary: 'Its last restart in place or stop of a second copy within ten minutes, with the cause, or an empty string.'}
      RecoveredAt: {type: string, kind: dynamic, summary: 'The time of that recovery, or an empty string.'}
      Unprotected: {type: string, kind: dynamic, summary: 'Why no other node could take it over, or an empty string if one could or none is meant to.'}
    poll: {every: 10s}
  Finding:
    version: 1
    summary: The findings of `covey doctor` that share a code, a node and a subject.
    key: [Name]
    attributes:
      Name:     {type: string, kind: persistent, summary: 'CODE:NODE, or CODE if it concerns no single node. /SUBJECT follows if it has one, such as a queue.'}
      Code:     {type: string, kind: dynamic, summary: 'A code for `covey explain`, such as doctor.disk.'}
      Node:     {type: string, kind: dynamic, summary: 'The name of the node that it concerns, or an empty string.'}
      Severity: {type: string, kind: dynamic, enum: [error, warning], summary: The highest severity.}
      Message:  {type: string, kind: dynamic, summary: What is wrong.}
      Hint:     {type: string, kind: dynamic, summary: What to do.}
    poll: {every: 30s}
  NodeHealth:
    version: 1
    summary: What a node can report about itself without the registry.
    key: [Name]
    attributes:
      Name:             {type: string, kind: persistent, summary: The node's name.}
      Quorate:          {type: bool, kind: dynamic, summary: Whether the node has quorum; null while it joins or leaves.}
      Reason:           {type: string, kind: dynamic, summary: 'Without quorum, the registry servers that it cannot reach or whose disks are full, and the services that stop.'}
      Hint:             {type: string, kind: dynamic, summary: 'Without quorum, what to do.'}
      EtcdFull:         {type: bool, kind: dynamic, summary: Whether the registry is on an etcd that is out of space; null if unknown.}
      ClockSkew:        {type: int64, kind: dynamic, unit: s, summary: By how much the host's clock is ahead of the other nodes'; 0 if it is within a minute of most.}
      StateFree:        {type: uint64, kind: dynamic, unit: By, summary: Free space for the state directory.}
      StatePercentUsed: {type: float64, kind: dynamic, unit: '%', summary: Used share of that file system.}
    poll: {every: 10s}
