"""File formats that checkpoints and telemetry share."""
