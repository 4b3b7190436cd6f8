"""What the long suite `celery` runs."""
