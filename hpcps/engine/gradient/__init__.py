"""Connects autograd to the group's reducer, and decides what a script sees in ``p.grad``."""
