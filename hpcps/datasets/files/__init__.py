"""Datasets of Parquet, CSV and TSV files. ``torch/data/file_batches.py`` makes their batches."""
