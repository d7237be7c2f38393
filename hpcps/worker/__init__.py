"""The worker side: sums and pushes gradients, pulls parameters and requests batches. Never imports hpcps.server."""
