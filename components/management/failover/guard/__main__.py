"""Starts a guard in the directory that the first argument names."""

import sys

from .server import main

if __name__ == "__main__":
    main(sys.argv[1])
