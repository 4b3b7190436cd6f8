"""The former names of two programs in `management/failover/`. Running processes up to 0.8.0 start them by name."""
