"""The channel between workers and servers, over any transport. Has no notion of models."""
