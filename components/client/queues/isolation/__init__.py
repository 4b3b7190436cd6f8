"""`work(handler, isolate=True)`: a new process for each attempt at a job. `runner` explains how it works."""
