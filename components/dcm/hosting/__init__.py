"""Only a module name that a running DCM of release 0.4.0 or earlier starts. See `daemon/hosting/`."""
