"""The coordinator on the first server: batch assignment, worker speeds, regrouping and shard routes."""
