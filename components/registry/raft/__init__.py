"""Raft consensus: leader election, log replication and membership changes.

The names are those of the Raft paper, and "thesis" refers to Ongaro, Consensus: Bridging Theory and Practice (2014).
Outside this package, and on the wire, the leader is called the primary and the term is called the epoch.

Where the parts of the paper are:

- Persistent state, and the receivers of AppendEntries and InstallSnapshot: `node.py`. The log: `memory_log.py`.
- Candidates and RequestVote: `leader_election.py`.
- Leaders: `leader.py`, with nextIndex and matchIndex in `follower_progress.py`.
- lastApplied is `Store.index`, and the loop that applies committed entries is `RegistryMachine._apply_committed` in
  `../machine.py`. That class also proposes a new leader's no-op entry, `TermStarted`.
- ReadIndex: `../requests/read_index.py`, which waits for the heartbeat rounds of `leader.py`.

What the paper does not have:

- The *generation* numbers the cluster's history. It increases when an operator restores a backup or forces a recovery
  after quorum loss (`../admin/generation.py`), either of which may discard committed entries. Terms and logs are
  comparable only within a generation, so every Raft message carries it. A message from an older generation is rejected,
  and a replica that learns of a newer one is damaged.
- A *replica* is one server's log and state. It is *damaged* if it is corrupt, has lost entries, is from an older
  generation or was never seeded. It then takes no part in Raft until the leader *rebuilds* it from a snapshot.
- An entry's *digest* is a hash of the entry and the previous digest, so equal digests imply equal logs up to there.
- *Log time* is the number of milliseconds for which the cluster has had a leader. Each entry is stamped with it, so
  that all replicas agree on the age of what they retain without consulting a clock.
- *Leases* are the clients' leases on keys. There are no leader leases.

`INV-n` refers to the list in `docs/internals/invariants.md`.
"""
