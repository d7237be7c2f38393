"""Devices: selection, precision, random numbers, array views, and codecs that run on a GPU."""
