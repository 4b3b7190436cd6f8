"""`covey metrics`: the Prometheus exporter."""
