"""What records mean: the calls, events and steps of jobs that they belong to."""
