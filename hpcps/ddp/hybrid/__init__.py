"""Hybrid mode: sync groups take local steps, and merge their parameters through the servers."""
