"""Large events in shared memory, between the processes of one user on one host.

A publisher copies each large body into a *slot* of its *segment*, a file in memory, and sends the broker a short
*reference* instead. The broker routes the event as usual. It passes the reference on to the subscribers that have
mapped the segment, and reads the bytes for all others. Nobody gets a reference before it has opened the segment, so a
process that cannot open it needs no recovery.

No message releases a slot. Each event has a *serial* number, and whoever may still read the event holds a lock on the
byte with that number, which the kernel releases if the holder dies:

1. The broker locks all serials when it opens the segment. It unlocks one when it no longer retains the event, and the
   subscribers have acknowledged the reference.
2. A subscriber locks the serial when the reference arrives, and unlocks it when it has decoded or dropped the event.
3. The publisher reuses a slot only when it no longer retains the event, and has locked its serial exclusively.

If the broker dies or disconnects a client, a reference can arrive after its slot was reused. The subscriber then finds
the slot without the event's *stamp*, and the event counts as lost, like any other that was in flight.
"""
