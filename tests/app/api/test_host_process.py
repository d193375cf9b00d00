"""fedkd neither depends on the state of the calling process nor changes it."""

import multiprocessing
import signal
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from contextvars import copy_context

import numpy as np
import pytest
import torch
from flwr.app import Message, RecordDict
from threadpoolctl import threadpool_info, threadpool_limits
from torch.optim.optimizer import _global_optimizer_post_hooks

import fedkd
from fedkd._utils.host_process import own_process
from fedkd.errors import FedkdWarning
from fedkd.federation._flower.process_state import set_identity
from fedkd.models.determinism import single_thread
from tests.patients import patients

ROWS = patients(120).drop(columns="ward")
TIMEOUT = 60


def network(num_features, num_classes):
    layers = torch.nn.Linear(num_features, 8), torch.nn.Dropout(0.3)
    return torch.nn.Sequential(*layers, torch.nn.Linear(8, num_classes))


def fit(folder, **options):
    model = {"model": network, "max_steps": 20, "learning_rate": 0.02}
    settings = {"run.output_dir": str(folder), "run.baselines": False, "run.deterministic": True}
    settings["data.transfer.max_samples"] = 100
    options |= {"teachers": model, "student": model, "algorithm": "one-shot", "overrides": settings}
    return fedkd.fit([ROWS[::2], ROWS[1::2]], "outcome", **options)


@pytest.fixture(scope="module")
def reference(tmp_path_factory):
    return fit(tmp_path_factory.mktemp("reference"))


def process_state():
    return (
        torch.is_grad_enabled(),
        torch.is_inference_mode_enabled(),
        torch.is_autocast_enabled("cpu"),
        torch.get_default_dtype(),
        torch.get_default_device(),
        torch.get_deterministic_debug_mode(),
        torch.get_rng_state().tolist(),
        len(_global_optimizer_post_hooks),
        Message(RecordDict(), 5, "train").metadata.run_id,
    )


@contextmanager
def unusual_host():
    """Change PyTorch's settings, act as a ServerApp, and check that the block keeps all that."""
    set_identity(1, run_id=4242)
    torch.set_default_dtype(torch.float64)
    try:
        with torch.inference_mode(), torch.no_grad(), torch.autocast("cpu"), torch.device("meta"):
            before = process_state()
            yield
            assert process_state() == before and not _global_optimizer_post_hooks
    finally:
        torch.set_default_dtype(torch.float32)
        set_identity(1)


CALLS = {
    "fit": lambda _, folder: fit(folder).student,
    "load": lambda run, _: fedkd.load_student(run.folder),
    "distill": lambda run, _: fedkd.distill(run.student, ROWS.drop(columns="outcome"), epochs=2),
    "personalize": lambda run, _: fedkd.personalize(
        run.student, ROWS, ROWS.outcome, {"model": "mlp", "max_steps": 5}
    ),
}


@pytest.mark.slow
@pytest.mark.parametrize("name", CALLS)
def test_callers_settings_change_no_result_and_are_restored(name, reference, tmp_path):
    usual = reference.student if name == "fit" else CALLS[name](reference, tmp_path)
    with unusual_host():
        actual = CALLS[name](reference, tmp_path).predict_proba(ROWS)
    np.testing.assert_array_equal(actual, usual.predict_proba(ROWS))


@pytest.mark.slow
def test_settings_are_restored_after_an_interruption(tmp_path):
    class Interrupt(fedkd.Callback):
        def on_round_end(self, metrics):
            raise KeyboardInterrupt

    with unusual_host(), pytest.raises(KeyboardInterrupt):
        fit(tmp_path, callbacks=[Interrupt()])


@pytest.mark.slow
def test_fits_and_loads_in_threads_equal_those_alone(reference, tmp_path):
    expected = reference.student.predict_proba(ROWS)
    with ThreadPoolExecutor(2) as pool:
        fits = [pool.submit(fit, tmp_path / name) for name in "ab"]
        students = [fedkd.load_student(reference.folder) for _ in range(5)]
    for student in (*students, *(future.result().student for future in fits)):
        np.testing.assert_array_equal(student.predict_proba(ROWS), expected)
    assert not torch.are_deterministic_algorithms_enabled()


def test_teacher_function_can_call_fedkd_in_threads(reference):
    def teacher(rows):
        fedkd.load_student(reference.folder)
        pool.submit(copy_context().run, fedkd.load_student, reference.folder).result(TIMEOUT)
        return pool.submit(lambda: reference.student.predict_proba(rows)).result(TIMEOUT)

    with ThreadPoolExecutor(1) as pool:
        fedkd.distill(teacher, ROWS.drop(columns="outcome"), class_names=["a", "b"], epochs=1)


@contextmanager
def call_in_another_thread():
    started, finished = threading.Event(), threading.Event()

    @own_process()
    def hold():
        started.set()
        finished.wait(TIMEOUT)

    with ThreadPoolExecutor(1) as pool:
        pool.submit(hold)
        started.wait()
        try:
            yield
        finally:
            finished.set()


@own_process()
def empty_call():
    pass


@pytest.mark.slow
def test_context_of_a_finished_call_waits_and_can_be_interrupted():
    with own_process():
        stale = copy_context()
    previous = signal.signal(signal.SIGUSR1, signal.default_int_handler)
    timer = threading.Timer(0.3, signal.pthread_kill, (threading.get_ident(), signal.SIGUSR1))
    try:
        with call_in_another_thread(), pytest.raises(KeyboardInterrupt):
            timer.start()
            stale.run(empty_call)
    finally:
        timer.cancel()
        signal.signal(signal.SIGUSR1, previous)
    empty_call()


@pytest.mark.filterwarnings("ignore::DeprecationWarning")
def test_forked_child_does_not_wait_for_its_parents_thread():
    child = multiprocessing.get_context("fork").Process(target=empty_call, daemon=True)
    with call_in_another_thread():
        child.start()
        child.join(TIMEOUT)
    assert child.exitcode == 0


def test_prediction_keeps_the_blas_limit_of_another_threads_call():
    def limits():
        pools = threadpool_info()
        return [pool["num_threads"] for pool in pools if pool.get("threading_layer") == "pthreads"]

    with threadpool_limits(2, "blas"), call_in_another_thread():
        before = limits()
        with own_process(wait=False), single_thread():
            assert limits() == before


@pytest.mark.slow
def test_progress_can_be_hidden(tmp_path, capsys):
    fit(tmp_path / "hidden", progress=False)
    assert " s  " not in capsys.readouterr().err
    fit(tmp_path / "shown")
    assert " s  " in capsys.readouterr().err


def test_warnings_point_to_the_callers_line(reference):
    with pytest.warns(FedkdWarning) as caught:
        fedkd.personalize(reference.student, ROWS[:5], ROWS.outcome[:5], None)
    assert {warning.filename for warning in caught} == {__file__}
