"""Reports: the events of a run (`events.read_run`), what holds it back (`summary.judge`), and what shows it.

This room reads event files and nothing else. It measures nothing, decides nothing and never prints.
"""

from __future__ import annotations

__all__: list[str] = []
