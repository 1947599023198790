"""Runs a short example, and stays with all its connections open: held.py SCRIPT."""

import runpy
import sys
import threading

kept = runpy.run_path(sys.argv[1], run_name="__main__")
threading.Event().wait()
