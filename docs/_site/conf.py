"""Sphinx's configuration. build.py runs it."""

import sys
from pathlib import Path

sys.path.insert(0, str(Path(__file__).parent))

project = "Berth"
extensions = ["myst_parser", "search_index"]
myst_heading_anchors = 6
# Options such as --gpus must keep both hyphens.
smartquotes = False
highlight_language = "text"
# Examples abbreviate with `...`, which lexers reject.
suppress_warnings = ["misc.highlighting_failure"]

html_theme = "furo"
html_title = "The Berth manual"
html_copy_source = False
html_show_copyright = False
html_use_index = False
html_static_path = ["static"]
html_css_files = ["manual.css"]
templates_path = ["templates"]
