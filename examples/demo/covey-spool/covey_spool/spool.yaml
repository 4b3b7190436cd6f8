covey: 6   # the version of this format
controller: spool
classes:
  Spool:
    version: 1
    summary: A queue of mail.
    key: [Name]
    attributes:
      Name:    {type: string, kind: persistent, summary: Name of the queue.}
      Waiting: {type: uint32, kind: dynamic, summary: Number of messages.}
    actions:
      Purge: {summary: Delete all messages., effects: [Waiting]}
    poll: {every: 10s}
