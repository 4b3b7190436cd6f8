"""What the kernel says about the host: its processes, control groups and network interfaces."""
