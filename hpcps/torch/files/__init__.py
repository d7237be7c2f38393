"""Datasets of Parquet, CSV and TSV files. Nothing here knows of a job; ``torch/data/file_batches.py`` joins them."""
