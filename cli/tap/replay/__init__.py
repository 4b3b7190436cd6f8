"""`covey tap play FILE -- PROGRAM`: replays a recording to a program on a throw-away node."""
