"""The name by which a guard of 0.8.0 or earlier starts its keeper. It also reads this file's time.

Such a guard may still run under a daemon of 0.9.0, and cannot be replaced without a stop while its watchdog is armed.
"""

import runpy

if __name__ == "__main__":
    runpy.run_module("covey.components.management.failover.keeper", run_name="__main__")
