"""Logs, events, progress displays, bottleneck diagnosis, reports and traces."""
