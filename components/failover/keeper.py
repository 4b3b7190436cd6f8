"""The former name of the keeper. A running guard also reads this file's time, to notice an upgrade."""

import runpy

if __name__ == "__main__":
    runpy.run_module("covey.components.management.failover.keeper", run_name="__main__")
