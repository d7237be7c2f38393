"""The parameter server: receives pushes, updates shards and sends pull responses. Never imports `hpcps.worker`."""
