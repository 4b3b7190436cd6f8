"""The child processes of the bus benchmarks."""
