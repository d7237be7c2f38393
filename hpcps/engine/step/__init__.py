"""A worker's step from backward to new parameters, and the features that take part in it."""
