"""The methods and results of the core components, for their callers.

These modules import nothing from the components, so commands load them quickly and any component may use them.
"""
