"""Controls: the device of the tests rejects what CUDA rejects, and stays in its own process."""

import pickle
from types import SimpleNamespace

import pytest
import torch

from tests.gpu import fake_cuda, isolation
from tests.gpu.device import CUDA, leaves_no_memory

MISTAKES = {
    "sum": lambda x: torch.ones(3) + x,
    "numpy": lambda x: x.numpy(),
    "generator": lambda x: x.normal_(generator=torch.Generator()),
    "index": lambda x: torch.ones(3)[x.argmax(1)],
    "layer": lambda x: torch.nn.Linear(3, 2)(x),  # noqa: PLW0108  # built in the test
    "cat": lambda x: torch.cat([x, x.cpu()]),
    "index_select": lambda x: x.index_select(0, torch.tensor([0])),
}


@pytest.mark.slow
@pytest.mark.gpu
@pytest.mark.parametrize("name", MISTAKES)
def test_mixed_devices_are_rejected(name):
    values = torch.ones(4, 3)
    MISTAKES[name](values)
    with pytest.raises((RuntimeError, TypeError), match="device"):
        MISTAKES[name](values.to(CUDA))


@pytest.mark.slow
@pytest.mark.gpu
def test_scalars_and_indices_may_be_on_the_cpu():
    values = torch.ones(2).to(CUDA)
    assert float((values * 2 + torch.tensor(1.0)).sum()) == 6
    assert values[torch.tensor([0])].device == CUDA


@pytest.mark.slow
@pytest.mark.gpu
def test_device_has_its_own_random_state():
    host = torch.get_rng_state()
    torch.cuda.manual_seed(1)
    first, second = (torch.rand(4, device=CUDA) for _ in range(2))
    torch.cuda.manual_seed(1)
    assert torch.rand(4, device=CUDA).equal(first) and not first.equal(second)
    assert torch.get_rng_state().equal(host)


@pytest.mark.slow
@pytest.mark.gpu
def test_leftover_tensor_shows_in_memory_and_in_pickles():
    with pytest.raises(AssertionError), leaves_no_memory():
        kept = torch.ones(1, device=CUDA)
    assert b"cuda:0" in pickle.dumps(kept)


def test_other_tests_do_not_see_the_stand_in():
    assert not hasattr(torch.ops.fake_cuda, "generator")


def test_missing_gpu_and_compiler_skip_with_a_reason(monkeypatch):
    monkeypatch.setattr(torch.cuda, "is_available", lambda: False)
    monkeypatch.setattr(fake_cuda, "COMPILER", "absent-compiler")
    with pytest.raises(pytest.skip.Exception, match="absent-compiler"):
        isolation._run(("test",))


@pytest.mark.parametrize("outcomes", [{"test": ["failed", "cause"]}, {}])
def test_failure_or_crash_of_the_child_fails_the_test(outcomes, monkeypatch):
    monkeypatch.setattr(isolation, "_run", lambda _: (outcomes, "cause"))
    item = SimpleNamespace(nodeid="test", session=SimpleNamespace(items=[]))
    with pytest.raises(pytest.fail.Exception, match="cause"):
        isolation.report_outcome(item)
