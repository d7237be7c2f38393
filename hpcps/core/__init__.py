"""Settings, cluster description, plans, units and event schemas, shared by all other packages."""
