"""Tells an app's processes which of their environment variables are secrets."""

import os

from .known_secrets import remember_secret

SECRET_NAMES_VARIABLE = "COVEY_SECRET_VARIABLES"
"""Has the names of those variables, separated by spaces."""


def remember_secret_variables() -> None:
    """Register the values of this process's secret variables."""
    names = os.environ.get(SECRET_NAMES_VARIABLE, "").split()
    remember_secret([os.environ.get(name) for name in names], "option")
