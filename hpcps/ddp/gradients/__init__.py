"""Averages the gradients of a script's models over the workers."""
