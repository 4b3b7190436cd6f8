"""Sphinx configuration for the pages that `pages.py` collects. The build needs no network."""

from importlib import metadata

project = "covey"
author = "the authors of covey"
release = metadata.version("covey")

extensions = ["myst_parser"]
myst_heading_anchors = 4  # the same anchors as code-hosting sites
smartquotes = False  # would turn `--` into a dash
highlight_language = "none"  # most blocks without a language are commands and drawings

html_theme = "furo"
html_static_path = ["static"]
html_css_files = ["site.css"]
html_title = f"covey {release}"
html_use_index = False  # it would be empty: the search finds headings
html_copy_source = False
html_show_copyright = False
