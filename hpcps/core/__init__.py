"""Settings, cluster facts, plans, units and event schemas that all other packages share."""
