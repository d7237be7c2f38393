"""Pure decision policies: measurements in, an immutable decision with its reason out.

A policy is constructed from its settings and has one method, ``decide``. It reads no clock, environment or file and
logs nothing: the time is an argument, and the caller logs the reason. The same input gives the same decision on every
rank.
"""
