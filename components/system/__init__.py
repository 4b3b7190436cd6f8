"""What covey's own processes ask of the operating system: signals, priorities, threads, addresses and systemd."""
