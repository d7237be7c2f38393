"""The results of ``hpcps compare``."""

import numpy as np
import pytest

from hpcps.telemetry.gradient_check import Recording, check_gradients, check_replicas, doubt, read_recordings


def run(gradients=(1, 1, 1), *, shift=2, values=(1, 1, 1), ends=(2, 2), is_low_precision=False):
    """Two workers with one parameter. The last of three steps moves ``shift`` samples."""
    return [
        Recording(
            rank=rank,
            sizes=np.array([8, 8, size]),
            values=np.array(values, float)[:, None],
            gradients=np.array(gradients, float)[:, None],
            replicas=np.array([[end]], float),
            is_low_precision=is_low_precision,
        )
        for rank, size, end in zip((1, 2), (8 + shift, 8 - shift), ends, strict=True)
    ]


@pytest.mark.parametrize(
    ("ours", "text"),
    [
        (run(), "agrees (relative difference up to 0.0e+00 in 3 steps, 1 with unequal work)"),
        (run((1, 1, 1.01)), "first in step 3: the model draws random numbers"),
        (run((1, 2, 1)), "first in step 2: no work moved in that step"),
        (run((1, 1, np.nan)), "DIFFERS"),
        (run((1, 1, 1.01), is_low_precision=True), "agrees within the rounding"),
        (run((1, 1, 1.1), is_low_precision=True), "DIFFERS"),
        (run((1, np.inf, 0.5), is_low_precision=True), "gradient: not checked"),
        (run(shift=0), "gradient: not checked"),
        (run((1, 1, 2), values=(1, 1, 2)), "gradient: not checked"),
        (run(values=(2, 2, 2)), "not compared; the runs start from different parameters"),
        (run(()), "not compared; it is sharded"),
        ([], "not compared; a worker's recording is missing"),
    ],
)
def test_gradients(ours, text):
    assert text in check_gradients(run(shift=0), ours)


def test_compression_does_not_excuse_a_difference():
    baseline = run(shift=0)
    assert "gradient: not verified" in check_gradients(baseline, run((2, 2, 2)), is_lossy=True)


def test_replicas(tmp_path):
    assert "equal on the 2 workers" in check_replicas(run(), run(ends=(2, 2 + 1e-6)))
    assert "depends on a worker's samples" in check_replicas(run(), run(ends=(2, 2.1)))
    assert "(ranks 1 and 2, by" in check_replicas(run(), run(ends=(2, 2.1)))
    assert "in the baseline too" in check_replicas(run(ends=(2, 3)), run(ends=(2, np.nan)))
    assert "not compared" in check_replicas(run(), read_recordings(tmp_path, workers=(1, 2)))


@pytest.mark.parametrize(
    ("ours", "text"),
    [
        (run(), ""),
        (run((1, 1, 1.01), is_low_precision=True), ""),
        (run((1, 1, 1.01)), "the gradients differ"),
        (run(shift=0), "no work moved in the compared steps"),
        (run(()), "no work moved in the compared steps"),
        ([], "no work moved in the compared steps"),
        (run(ends=(2, 2.1)), "the replicas differ"),
    ],
)
def test_a_run_is_confirmed_only_by_uneven_gradients_and_replicas_that_agree(ours, text):
    assert doubt(run(shift=0), ours) == text
