"""The registry keys that the nodes share: their local copy, the history, and the clean-up."""
