"""A client's subscriptions."""
