"""Checks throughout training that balancing has not changed what the script computes."""
