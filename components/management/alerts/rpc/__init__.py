"""The RPC methods for conditions, responses, silences and the health classes."""
