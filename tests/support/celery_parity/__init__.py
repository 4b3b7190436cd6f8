"""What the long suite `celery-parity` runs, alike on Redis and on covey."""
