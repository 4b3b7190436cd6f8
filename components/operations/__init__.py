"""The procedures and safety rules that `bus.cluster` and `bus.nodes` share with the commands."""
