"""Whether this is a soak run, as by ``make test-full SOAK=yes``: hundreds of seeds, and all combinations of options."""

import os

SOAK = os.environ.get("SOAK") == "yes"
