"""Which records a tap shows."""
