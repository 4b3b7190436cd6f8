"""`work(handler, isolate=True)`: runs each attempt at a job in a new process.

`runner` is the worker's side, `server` has the fork server and its keepers, and `attempt` the attempt's process.

    worker ── fork server ─┬─ keeper ── the attempt's process ── whatever the handler starts
                           └─ keeper ── ...

The worker has threads and sockets, so forking it is unsafe. It starts a new interpreter instead, the *fork server*,
which imports the handler once and forks a *keeper* for each slot. A keeper forks a process for each attempt. It adopts
that process's orphans, so it can end everything that the handler has started, even a daemon.

If the import leaves something that forked processes cannot share, such as a connection, the server reports that and
exits. The worker then starts one that does not import the handler, and each attempt's process imports it instead.

`multiprocessing`'s fork server does not fit. A program has only one, with one list of modules to import, which the
program may need itself. It also dies of SIGTERM, and its children outlive a worker that is killed.

For each attempt, the worker passes two sockets to whichever keeper is idle:

- The *channel* carries the request to the attempt's process. The response is the stack at which the handler was
  interrupted, if it was, then `STACK_END`, and then the result or the exception.
- The *leash* carries log records and progress, and the exit code, which the keeper sends once nothing is left running.
  The worker shuts down its side to end the attempt. `covey.cancelled` then becomes true. If the process goes on, the
  keeper sends `INTERRUPT_SIGNAL`, which raises an exception in the handler, and finally SIGKILL.

Only the worker ends these processes. They ignore SIGTERM and SIGINT, so that a signal to a whole unit drains the jobs.
"""
