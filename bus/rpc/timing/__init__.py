"""Deadlines, wake-ups and delays between retries."""
