"""Facts about the host: interfaces, addresses and users."""
