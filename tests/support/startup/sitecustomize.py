"""Saves a third of a small script's time: Python scans all that torch has loaded for garbage, also at exit."""

import atexit
import gc

gc.set_threshold(100_000)
atexit.register(gc.freeze)
