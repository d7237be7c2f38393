"""A script's model as the job sees it: flat buffers, shards, and whether servers can train it."""
