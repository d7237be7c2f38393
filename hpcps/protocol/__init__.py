"""The messages between workers, servers and the coordinator, and their wire formats. Nothing here does I/O."""
