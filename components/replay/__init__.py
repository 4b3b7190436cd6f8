"""Replays a recording to a program, for `covey tap play` and the fixture `apps`."""
