"""Times the steps, and lets the workers agree on how many samples each computes."""
