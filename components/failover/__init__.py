"""The former place of `management/failover/`, where a guard that has outlived upgrades looks for its keeper."""
