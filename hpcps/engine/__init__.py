"""A step in PyTorch, from the loss to the update. The native and the DDP front end are both built on it."""
