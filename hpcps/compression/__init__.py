"""Gradient and parameter compression: codecs, error feedback, and the choice of a codec per link."""
