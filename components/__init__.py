"""The five components, each a folder of one shape: messages, machine, service, settings, README."""

SERVICE_PACKAGES = {
    "dcm": ("dcm", "cluster_file", "diagnostics", "daemon"),
    "resources": ("resources", "alerts", "declared"),
}
"""The packages of each component that consists of several. Every other component is the package of its name."""
