"""How a tap prints what it has seen."""
