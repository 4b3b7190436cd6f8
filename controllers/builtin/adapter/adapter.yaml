covey: 3
controller: adapter
classes:
  Adapter:
    version: 1
    format: 1
    summary: A network interface of a node.
    key: [Name]
    attributes:
      Name:       {type: string, kind: persistent, summary: Interface name.}
      Addresses:  {type: [string], kind: persistent, summary: 'IP addresses as ADDRESS/PREFIX, IPv4 first.'}
      Mac:        {type: string, kind: persistent, summary: 'Hardware address, or null.'}
      Mtu:        {type: uint32, kind: persistent, unit: By, summary: Maximum transmission unit.}
      Loopback:   {type: bool, kind: persistent, summary: Whether this is a loopback interface.}
      Up:         {type: bool, kind: dynamic, summary: Whether it is up and has a carrier.}
      Speed:      {type: uint64, kind: dynamic, unit: bit/s, summary: Link speed; null if unknown.}
      BytesIn:    {type: uint64, kind: dynamic, unit: By, counter: true, summary: Bytes received since boot.}
      BytesOut:   {type: uint64, kind: dynamic, unit: By, counter: true, summary: Bytes sent since boot.}
      PacketsIn:  {type: uint64, kind: dynamic, counter: true, summary: Packets received.}
      PacketsOut: {type: uint64, kind: dynamic, counter: true, summary: Packets sent.}
      ErrorsIn:   {type: uint64, kind: dynamic, counter: true, summary: Receive errors.}
      ErrorsOut:  {type: uint64, kind: dynamic, counter: true, summary: Transmit errors.}
      DropsIn:    {type: uint64, kind: dynamic, counter: true, summary: Incoming packets dropped.}
      DropsOut:   {type: uint64, kind: dynamic, counter: true, summary: Outgoing packets dropped.}
    discover: {every: 1m}
    poll: {every: 10s}
