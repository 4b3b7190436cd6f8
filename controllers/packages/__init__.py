"""The packages that the cluster ships: their manifests, the nodes that they fit, and their files on a node."""
