"""The methods and results of the core components, for their callers, and what the core knows of failover.

These modules import nothing from the components, so commands load them quickly and any component may use them.
"""
