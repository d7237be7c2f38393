"""Times the steps, and lets the workers agree on their local batch sizes."""
