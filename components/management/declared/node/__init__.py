"""Makes one node match its declarations.

A node applies a declaration in these steps, whether it is taking its turn, catching up or correcting drift:

1. It changes the resource.
2. It runs the actions of `on_change`.
3. It runs the `check` of `rollout`.
4. It verifies, by a new discovery, that the resource has the declared values.

Each resource has a *record* of the step that it is in. The records are written to the *journal* before anything is
done, so after a crash a step may be repeated but is never lost. A change with a *policy*, which is one with `rollout:`
or `on_change`, is *guarded*: its record also says how to undo it. The guarded records, in the order of their changes,
are the *undo log*. If a step fails, the node works through that log backwards, and runs the actions again. Only a call
that deletes or restores data is never repeated: see `DataStep`.

Each folder imports only those before it. The first three have no I/O.

- `state/` has what the node knows. `states.py` has a type for each state of a record, and `transitions.py` the events
  that lead from one to the next. `lifecycle.py` has both for the resource's origin, saved copy and removal. A
  `DeclaredClass` holds the records of one class, and the `Workload` all classes.
- `class_decisions/` works on one class. `comparison.py` finds the differences, `due_changes.py` decides what is due,
  `change_requests.py` records a change and its outcome, and `undo.py` takes a failed one back.
- `node_decisions/` works across classes. `waits.py` keeps the order, `actions_and_checks.py` schedules steps 2 and 3,
  and `turn_outcome.py` judges a turn. `convergence.py` is the entry to all decisions.
- `execution/` carries them out: `class_reconciler.py` the changes, and `follow_up.py` the actions and checks.
- `reporting/` tells others where the node stands.

`manager.py` runs all of this for one journal. `enforcement.py` has one manager for the node's own declarations, and
one for each controller of which the node is the actor.

`../README.md` defines the terms that these modules share. In the deciding modules, `now` and the other numeric times
are seconds of the event loop's clock: `-math.inf` means "long ago", and `math.inf` means "not scheduled".
"""
