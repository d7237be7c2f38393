"""Each line of the log and of the report is true, and can be read alone."""

from dataclasses import replace

import msgspec
import pytest
from made_runs import made_run

from hpcps.core.config import EmulateConfig, RunConfig
from hpcps.core.events import ExchangeEvent
from hpcps.core.units import counted, format_bit_rate, format_number
from hpcps.telemetry.summary import diagnose, gain

SPEEDS = (300, 100, 100, 100)


def configured(run, **settings):
    config = RunConfig(heterogeneous=True, **settings)
    return replace(run, runs=tuple(msgspec.structs.replace(each, config=config) for each in run.runs))


def test_counts_and_numbers():
    assert [counted(0, "row"), counted(1, "batch"), counted(2, "batch")] == ["0 rows", "1 batch", "2 batches"]
    assert [format_number(each) for each in (0, 1.234e-5, 30.0, 999.9)] == ["0", "0.0000123", "30", "1,000"]
    assert format_bit_rate(1.021e12 / 8) == "1,020 Gb/s"


@pytest.mark.parametrize(("frac", "said"), [(0.0, "by the workers alone"), (0.5, "50% of them by servers")])
def test_a_plan_says_who_sums(frac, said):
    plan = ExchangeEvent(
        hosts=((1,), (2,), (0,)),
        num_nodes=2,
        link_bytes_per_s=(125e6,) * 3,
        fractions=(0.5, 0.5 - frac, frac),
        num_chunks=1,
        chunk_bytes=1024,
        push_codecs=("none",),
        reply_codec="none",
        predicted_s=0.1,
        reason="",
    )
    assert f"over links of 1 Gb/s, {said}: 1 chunk of up to 1.0 KiB" in str(plan)


@pytest.mark.parametrize("num_groups", [1, 2])
def test_lookups_are_charged_with_their_own_time(num_groups):
    run = made_run((100,) * 4, exchange_s=0.5, num_groups=num_groups)
    run.steps.rows_wait_s[:] = 0.3
    lookups, rest = diagnose(run).findings
    assert lookups.text == "30% of the throughput is lost waiting for embedding lookups: 300.0 ms of a step of 1.0 s"
    assert rest.brief == "20% lost to gradient sums and updates"


@pytest.mark.parametrize("emulate", [{"speeds": (3, 1, 1, 1)}, {"script": ("50:1=1",)}, {"trace": "speeds.txt"}])
def test_an_emulated_device_has_no_temperature(emulate):
    run = configured(made_run(SPEEDS, slower=(2, 3.0)), emulate=EmulateConfig(**emulate))
    text = str(diagnose(run))
    assert text.startswith("rank 2 slowed down") and "emulate" in text and "temperature" not in text


@pytest.mark.parametrize("ddp", [False, True])
def test_a_ddp_run_is_referred_to_compare(ddp):
    run = configured(made_run(SPEEDS), ddp=ddp)
    assert ("hpcps compare" in gain(run, diagnose(run)).text) == ddp
