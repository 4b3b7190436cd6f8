"""Hints for errors in settings: the name that was probably meant, and the package to install or repair."""
