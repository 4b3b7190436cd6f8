covey: 3
controller: network
classes:
  Network:
    version: 1
    format: 1
    summary: Traffic of a node on one network (see `covey network traffic`).
    key: [Name]
    attributes:
      Name:        {type: string, kind: persistent, summary: The network's name.}
      Addresses:   {type: [string], kind: persistent, summary: Addresses of this node as ADDRESS/PREFIX.}
      MessagesOut: {type: uint64, kind: dynamic, counter: true, summary: Messages sent by all services.}
      MessagesIn:  {type: uint64, kind: dynamic, counter: true, summary: Messages received by all services.}
      BytesOut:    {type: uint64, kind: dynamic, unit: By, counter: true, summary: Bytes sent by all services.}
      BytesIn:     {type: uint64, kind: dynamic, unit: By, counter: true, summary: Bytes received by all services.}
      DcmMessagesOut: {type: uint64, kind: dynamic, counter: true, summary: Messages sent by dcm.}
      DcmMessagesIn: {type: uint64, kind: dynamic, counter: true, summary: Messages received by dcm.}
      DcmBytesOut: {type: uint64, kind: dynamic, unit: By, counter: true, summary: Bytes sent by dcm.}
      DcmBytesIn: {type: uint64, kind: dynamic, unit: By, counter: true, summary: Bytes received by dcm.}
      RegistryMessagesOut: {type: uint64, kind: dynamic, counter: true, summary: Messages sent by registry.}
      RegistryMessagesIn: {type: uint64, kind: dynamic, counter: true, summary: Messages received by registry.}
      RegistryBytesOut: {type: uint64, kind: dynamic, unit: By, counter: true, summary: Bytes sent by registry.}
      RegistryBytesIn: {type: uint64, kind: dynamic, unit: By, counter: true, summary: Bytes received by registry.}
      LivenessMessagesOut: {type: uint64, kind: dynamic, counter: true, summary: Messages sent by liveness.}
      LivenessMessagesIn: {type: uint64, kind: dynamic, counter: true, summary: Messages received by liveness.}
      LivenessBytesOut: {type: uint64, kind: dynamic, unit: By, counter: true, summary: Bytes sent by liveness.}
      LivenessBytesIn: {type: uint64, kind: dynamic, unit: By, counter: true, summary: Bytes received by liveness.}
      GroupsMessagesOut: {type: uint64, kind: dynamic, counter: true, summary: Messages sent by groups.}
      GroupsMessagesIn: {type: uint64, kind: dynamic, counter: true, summary: Messages received by groups.}
      GroupsBytesOut: {type: uint64, kind: dynamic, unit: By, counter: true, summary: Bytes sent by groups.}
      GroupsBytesIn: {type: uint64, kind: dynamic, unit: By, counter: true, summary: Bytes received by groups.}
      ResourcesMessagesOut: {type: uint64, kind: dynamic, counter: true, summary: Messages sent by resources.}
      ResourcesMessagesIn: {type: uint64, kind: dynamic, counter: true, summary: Messages received by resources.}
      ResourcesBytesOut: {type: uint64, kind: dynamic, unit: By, counter: true, summary: Bytes sent by resources.}
      ResourcesBytesIn: {type: uint64, kind: dynamic, unit: By, counter: true, summary: Bytes received by resources.}
      BulkMessagesOut: {type: uint64, kind: dynamic, counter: true, summary: Messages sent by bulk.}
      BulkMessagesIn: {type: uint64, kind: dynamic, counter: true, summary: Messages received by bulk.}
      BulkBytesOut: {type: uint64, kind: dynamic, unit: By, counter: true, summary: Bytes sent by bulk.}
      BulkBytesIn: {type: uint64, kind: dynamic, unit: By, counter: true, summary: Bytes received by bulk.}
    discover: {every: 1m}
    poll: {every: 1m}
