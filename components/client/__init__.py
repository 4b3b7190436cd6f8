"""`covey.connect`, its blocking form, and what else a program or a plugin component calls."""
