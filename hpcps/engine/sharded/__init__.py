"""Observes models whose state FSDP2 or DeepSpeed shards over the workers."""
