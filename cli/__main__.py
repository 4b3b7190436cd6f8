"""`python -m covey.cli`: equivalent to the `covey` script."""

from . import run

if __name__ == "__main__":
    run()
