"""The serving side of a client: methods, the dispatch of requests, and where handlers run."""
