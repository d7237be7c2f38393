"""Pushes during backward and pulls during the next forward pass change no result. The jobs use ``run_ranks``."""

from __future__ import annotations

import ctypes

import pytest
import torch
from pipeline_cases import CPU_HABITS, HABITS, LATE_STEP, NUM_STEPS, run, train

from hpcps.comm.channel import Channel
from hpcps.torch.intercept.addresses import address_of

pytestmark = pytest.mark.filterwarnings("ignore:.*torch.jit.script")
NOTHING = HABITS["nothing"]


def assert_like_one_process(results, habit=NOTHING, **options):
    expected, _ = train(None, habit, **options)
    for seen, _ in results:
        torch.testing.assert_close(seen, expected)


@pytest.mark.parametrize("name", [*HABITS, *CPU_HABITS])
def test_the_script_sees_the_new_values(name):
    habit = (HABITS | CPU_HABITS)[name]
    results = run(habit)
    assert_like_one_process(results, habit)
    assert results[0][1][LATE_STEP] == 6


@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16])
def test_it_can_be_switched_off_and_keeps_the_bits(dtype):
    (got, _), _ = run(NOTHING, dtype=dtype)
    (expected, num_pending), _ = run(NOTHING, dtype=dtype, pipeline=False)
    torch.testing.assert_close(got, expected, rtol=0, atol=0)
    assert not any(num_pending)


def test_a_layer_waits_only_for_its_own_parameters():
    def forward(model, x, step):
        hidden = model[0](x)
        assert step == 0 or type(model[4].weight) is not torch.nn.Parameter
        return model[1:](hidden)

    assert_like_one_process(run(NOTHING, forward=forward))


class AddBias(torch.autograd.Function):
    """Reads the bias through an address that it has kept, like a CUDA graph, unless ``address`` is None."""

    @staticmethod
    def forward(ctx, x, bias, address):
        return x + (bias if address is None else torch.tensor((ctypes.c_float * 3).from_address(address)[:]))

    @staticmethod
    def backward(ctx, gradient):
        return gradient, gradient.sum(0), None


def with_kernel(*, since, is_raw):
    def forward(model, x, step):
        if step == 0:
            model.address = model[4].bias.data_ptr() if is_raw else None
        if step < since:
            return model(x)
        return AddBias.apply(model[:4](x) @ model[4].weight.T, model[4].bias, model.address)

    return forward


@pytest.mark.parametrize(("since", "is_raw"), [(0, True), (0, False), (LATE_STEP, False), (LATE_STEP, True)])
def test_a_custom_kernel_gets_values_and_gives_gradients(since, is_raw):
    assert_like_one_process(run(NOTHING, forward=with_kernel(since=since, is_raw=is_raw)))


ADDRESSES = {
    "parameter": lambda param: param.data_ptr(),
    "view": lambda param: param.data[1:].data_ptr() - 4,
    "storage": lambda param: param.untyped_storage().data_ptr(),
    "array": lambda param: param.detach().numpy().ctypes.data,
}


def read_bias(model):
    return [torch.tensor((ctypes.c_float * 3).from_address(model.address)[:])]


@pytest.mark.slow
@pytest.mark.parametrize("taken_at", [0, LATE_STEP])
@pytest.mark.parametrize("name", ADDRESSES)
def test_the_step_waits_for_a_parameter_whose_address_is_known(name, taken_at):
    def take(model, optimizer, step):
        if step == taken_at:
            model.address = ADDRESSES[name](model[4].bias)

    results = run(read_bias, before_step=take)
    assert_like_one_process(results, read_bias, before_step=take)
    assert results[0][1][-1] == 5


def test_the_step_waits_for_a_parameter_that_only_native_code_reads():
    def forward(model, x, step):
        if step == 0:
            model.address = address_of(model[4].bias)  # unnoticed, as from C++
            return model(x)
        (bias,) = read_bias(model)
        return model[:4](x) @ model[4].weight.T + bias

    assert_like_one_process(run(NOTHING, forward=forward), forward=forward)


def test_the_step_waits_for_parameters_that_have_kept_their_storage():
    (_, num_pending), _ = run(NOTHING, dtype=torch.bfloat16)
    assert not any(num_pending)


@pytest.mark.parametrize("name", ["saves", "deepcopy", "evaluates", "state_dict", "assigns"])
def test_pipelining_continues_after_a_use_that_keeps_nothing(name):
    def use(model, x, step):
        if step == 2:
            (HABITS | CPU_HABITS)[name](model)
        return model(x)

    assert run(NOTHING, forward=use)[0][1][3:] == [6] * (NUM_STEPS - 3)


def test_the_capture_of_a_graph_ends_the_pipelining():
    class Driver(torch.cuda.CUDAGraph.__base__):
        def capture_begin(self, *args, **kwargs):
            assert {type(param) for param in self.model.parameters()} == {torch.nn.Parameter}

    class Graph(torch.cuda.CUDAGraph, Driver):
        _tracker = None

    def capture(model, x, step):
        if step == LATE_STEP:
            graph = (Driver if torch.version.cuda else object).__new__(Graph)
            graph.model = model
            graph.capture_begin()
        return model(x)

    results = run(NOTHING, forward=capture, num_workers=1)
    assert_like_one_process(results)
    assert results[0][1][LATE_STEP:] == [6, 0, 0, 0]


@pytest.fixture
def calls(monkeypatch):
    found = {"push_early": [], "commit_push": []}
    for name, keys in found.items():
        original = getattr(Channel, name)

        def count(self, server, key, data, original=original, keys=keys, **options):
            keys.append(key)
            return original(self, server, key, data, **options)

        monkeypatch.setattr(Channel, name, count)
    return found


@pytest.mark.parametrize("gradients", ["replicated", "sharded"])
@pytest.mark.parametrize("hosts", [None, {0: 0, 1: 1, 2: 1, 3: 2}, {0: 0, 1: 1, 2: 1, 3: 1}], ids=str)
def test_shards_leave_before_the_step_that_sets_their_rate(calls, gradients, hosts):
    def set_rate(model, optimizer, step):
        optimizer.param_groups[0]["lr"] = 0.2 / (1 + step)

    results = run(NOTHING, before_step=set_rate, gradients=gradients, num_workers=3, hosts=hosts)
    assert_like_one_process(results, before_step=set_rate)
    assert sorted(calls["commit_push"]) == sorted(calls["push_early"])
    assert min(map(calls["commit_push"].count, range(5))) >= NUM_STEPS - 2


def test_a_gradient_that_the_script_changes_is_sent_again(calls):
    def clip(model, optimizer, step):
        for param in model.parameters() if step >= 3 else ():
            param.grad.data.mul_(0.5)

    assert_like_one_process(run(NOTHING, before_step=clip), before_step=clip)
    assert 0 < calls["commit_push"].count(0) < calls["push_early"].count(0) < NUM_STEPS - 3


@pytest.mark.parametrize("max_inflight", [1, 2])
def test_a_push_that_waits_for_an_earlier_response_keeps_the_result(monkeypatch, max_inflight):
    monkeypatch.setattr("hpcps.torch.update.pipelined_pull.PipelinedPull.max_inflight", lambda _: max_inflight)
    assert_like_one_process(run(HABITS["clamps"], num_workers=3), HABITS["clamps"])
