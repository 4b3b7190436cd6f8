"""Celery's broker and result backend. They use only covey's public API, and only Celery imports them."""
