"""Serves Prometheus metrics from a thread, on loopback unless a host is given."""

from __future__ import annotations

import logging
import socket
from collections.abc import Iterator
from typing import Any

from hpcps.core.events import ProgressEvent
from hpcps.errors import LaunchError
from hpcps.telemetry.diagnosis import Diagnosis
from hpcps.telemetry.gauges import Gauge, gauges

__all__ = ["Prometheus"]

logger = logging.getLogger(__name__)


class Prometheus:
    """Serves the latest metrics at ``PORT`` or ``HOST:PORT``.

    Raises:
        LaunchError: prometheus-client is not installed, or the port cannot be bound.
    """

    def __init__(self, address: str) -> None:
        host, _, port = address.rpartition(":")
        host = host or "127.0.0.1"
        what = f"metrics at http://{host}:{port}/metrics on {socket.gethostname()}"
        self._last: ProgressEvent | None = None
        self._gauges: list[Gauge] = []
        try:
            from prometheus_client import CollectorRegistry, start_http_server

            registry = CollectorRegistry()
            registry.register(self)
            self._server, _ = start_http_server(int(port), host.strip("[]"), registry)
        except ImportError as error:
            remedy = "run pip install prometheus-client, or leave out --prometheus"
            raise LaunchError(f"cannot serve {what}: {error}; {remedy}") from error
        except OSError as error:
            raise LaunchError(f"cannot serve {what}: {error.strerror}; pass another port to --prometheus") from error
        logger.info("%s", what)

    def show(self, progress: ProgressEvent, diagnosis: Diagnosis | None) -> None:
        self._last = progress.after(self._last)
        self._gauges = gauges(self._last, diagnosis)

    def collect(self) -> Iterator[Any]:
        """Yield the metrics; the HTTP thread calls this."""
        from prometheus_client.core import GaugeMetricFamily

        for gauge in self._gauges:
            family = GaugeMetricFamily(f"hpcps_{gauge.name}", gauge.doc, labels=[gauge.label] if gauge.label else [])
            for key, value in gauge.values.items():
                family.add_metric([key], value)
            yield family

    def close(self) -> None:
        self._server.shutdown()
        self._server.server_close()
