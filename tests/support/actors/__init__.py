"""The actor of examples/controller-roles on real daemons: the site, the faults and the checks of long suite `actor`."""
