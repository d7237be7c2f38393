"""What the first server tells ``hpcps launch``, and which jobs get its signals."""

from __future__ import annotations

import contextlib
import queue

import pytest
from lab_hosts import wait_until

from hpcps.launch.layout import Layout
from hpcps.launch.signal_relay import JobConnection, SignalReceiver

LAYOUT = Layout(workers=("a", "a", "b"), servers=("b",))


@pytest.mark.parametrize("takes_signals", [True, False])
def test_a_job_reports_its_start_first_step_and_end(takes_signals):
    received = queue.Queue()
    with contextlib.closing(JobConnection(is_local=True)) as sender:
        sender.start()
        receiver = SignalReceiver(sender.address, received.put if takes_signals else None, layout=LAYOUT, timeout_s=60)
        wait_until(lambda: sender.is_open, lambda: "the job did not connect")
        assert (sender.layout, sender.timeout_s, sender.has_trained) == (LAYOUT, 60, False)
        assert sender.send(15) == takes_signals
        assert not takes_signals or received.get(timeout=60) == 15
        receiver.report_trained()
        receiver.close()
    assert (sender.has_trained, sender.is_open) == (True, False)
