"""Makes one node match its declarations.

A node applies a declaration in these steps, whether it is taking its turn, catching up or correcting drift:

1. It changes the resource.
2. It runs the actions of `on_change`.
3. It runs the `check` of `rollout`.
4. It verifies, by a new discovery, that the resource has the declared values.

Each resource has a *record* of the step that it is in. The records are written to the *journal* before anything is
done, so after a crash a step may be repeated but is never lost. A change with `rollout:` is *guarded*: its record also
says how to undo it. The guarded records, in the order of their changes, are the *undo log*. If a step fails, the node
works through that log backwards, and runs the actions again.

The modules that decide have no I/O:

- `states.py` has a type for each state of a record, and `transitions.py` the events that lead from one to the next.
- For one class, `comparison.py` finds the differences, `planner.py` decides what is due, `changes.py` records a change,
  and `undo.py` takes a failed one back. They share a `DeclaredClass`.
- Across classes, `waits.py` keeps the order, `jobs.py` schedules the actions and checks, and `turn.py` judges a turn.
  They share the node's `Workload`, and `convergence.py` calls them.

`reconciler.py` and `follow_up.py` carry the decisions out, and `manager.py` runs both.

`../README.md` defines the terms that these modules share. In the deciding modules, `now` and the other numeric times
are seconds of the event loop's clock: `-math.inf` means "long ago", and `math.inf` means "not scheduled".
"""
