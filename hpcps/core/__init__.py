"""Settings, cluster description, shard layouts, units and event schemas, shared by all other packages."""
