"""The cluster file. Start with `apply.py`, which has the steps of an apply in order.

`planners.py` finds the planner of each section. Those of the DCM are `controller_section.py` and `network_sections.py`.
Other components cannot import the DCM, so they serve a section through `components/sections/`. `history/` keeps the
versions of the settings, and `drift/` finds the nodes that depart from them or from each other.
"""
