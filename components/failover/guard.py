"""The former name of the guard."""

import runpy

if __name__ == "__main__":
    runpy.run_module("covey.components.management.failover.guard", run_name="__main__")
