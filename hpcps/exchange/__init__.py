"""Decides which rank sends which gradient bytes to which. Runs on any transport, including the in-process one."""
