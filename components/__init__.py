"""The services that a node runs on its bus, their interfaces and clients, and the daemon that hosts them.

The core components are `registry`, `liveness`, `groups`, `resources` and `dcm`. They run without the features in
`management/`. Each package has a README, and `docs/internals/architecture.md` says which may import which.
"""

SERVICE_PACKAGES = {
    "dcm": ("dcm", "cluster_file", "diagnostics", "daemon"),
    "resources": ("resources", "alerts", "declared"),
}
"""The packages of each component that consists of several. Every other component is the package of its name."""
