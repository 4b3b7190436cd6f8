"""`make long-test SUITE=year`: a year of names that are used once, on three real daemons."""
