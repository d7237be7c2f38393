"""Who sends which gradient bytes to whom. Runs on any transport, so in-process jobs run the same code."""
