"""The former name of `daemon/process/new_interpreter.py`."""

import runpy

if __name__ == "__main__":
    runpy.run_module("covey.components.daemon.process.new_interpreter", run_name="__main__")
