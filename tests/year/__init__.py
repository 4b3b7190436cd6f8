"""`make year-test`: a year of names that are used once, on three real daemons."""
