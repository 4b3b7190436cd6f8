"""This node's controllers and resources: the parts of the resource manager's state machine."""
