"""Decides whether an operator's command is allowed, predicts its effect, and observes its outcome."""
