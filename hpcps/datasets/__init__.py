"""Datasets of files. They know of no job."""
