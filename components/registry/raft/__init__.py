"""Raft consensus: leader election, log replication and membership changes.

The names are those of the Raft paper, and "thesis" refers to Ongaro, Consensus: Bridging Theory and Practice (2014).
Outside this package, and on the wire, the leader is called the primary and the term is called the epoch.
"""
