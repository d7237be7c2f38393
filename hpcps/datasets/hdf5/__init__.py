"""``HDF5Dataset`` and the reading of its files."""
