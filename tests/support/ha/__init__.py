"""PostgreSQL under failover on three hosts with real systemd: the hosts, the faults and the checker."""
