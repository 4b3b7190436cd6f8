"""Chooses the one node that works on a controller's cluster-scoped classes: its *actor*.

Each node on which the controller runs queues for one lock. The time for which a node holds it is a *term*. A term
begins with the *adoption* of what the previous actor has stored, and then with a discovery.

`candidacy.py` queues and serves the terms, `adoption.py` takes the stored resources over, and `directory.py` finds the
actor for a request. `controllers/runtime/acting.py` enforces the end of a term in the controller's process.
"""
