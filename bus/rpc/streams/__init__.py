"""Replies that are streams: a method yields items, and its caller pulls them in batches.

A stream is one long request, which takes a slot, passes middleware and drains like any other. Its provider confirms the
start early, with a token, and responds when the stream ends. In between, the reader pulls with ordinary calls.
"""
