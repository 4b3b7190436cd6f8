"""Decides which node has which version of a declaration, for the whole cluster."""
