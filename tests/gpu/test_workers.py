"""Local workers on a machine with one GPU or several."""

import os
from pathlib import Path

import pytest
import torch

import fedkd
from fedkd.app.engines.workers import stop_fork_server
from tests.gpu import fake_cuda
from tests.gpu.device import as_default_device
from tests.models.own_modules import Net, X, Y

pytestmark = [pytest.mark.gpu, pytest.mark.slow, pytest.mark.long]


class Witness(Net):
    """Notes the process and the GPU of each training step."""

    def encode(self, rows):
        if self.training:
            place = f"{os.getpid()} {rows.device.type} {os.getenv('CUDA_VISIBLE_DEVICES')}"
            Path(os.environ["TEST_PLACES"], place).touch()
        return super().encode(rows)


@pytest.mark.filterwarnings("error:Training uses one core")
@pytest.mark.parametrize("num_gpus", [4, 1])
def test_four_workers_take_the_gpus_in_turn(num_gpus, tmp_path, monkeypatch, request):
    for name, value in fake_cuda.child_variables().items():
        monkeypatch.setenv(name, value)
        monkeypatch.setenv("CUDA_VISIBLE_DEVICES", ",".join("4567"[:num_gpus]))
    if torch.cuda.device_count() < num_gpus:
        pytest.skip("This needs four GPUs.")
    gpus = os.environ.get("CUDA_VISIBLE_DEVICES", "0,1,2,3").split(",")[: torch.cuda.device_count()]
    four_gpus = (4 * gpus)[:4]
    request.addfinalizer(stop_fork_server)
    (places := tmp_path / "places").mkdir()
    monkeypatch.setenv("TEST_PLACES", str(places))
    sites = [(X + shift / 10, Y) for shift in range(4)]
    student = {"model": Witness, "max_steps": 2}

    def fit(n_jobs):
        overrides = {"data.transfer": X - 0.1, "algorithm.rounds": 2, "teacher.max_steps": 2}
        overrides["run.output_dir"] = str(tmp_path / str(n_jobs))
        result = fedkd.fit(sites, student=student, overrides=overrides, n_jobs=n_jobs)
        return result.student.predict_proba(X)

    with as_default_device():
        assert (fit(4) == fit(1)).all()
    seen = [file.name.split() for file in places.iterdir()]
    in_workers = [(device, gpu) for pid, device, gpu in seen if int(pid) != os.getpid()]
    assert sorted(in_workers) == [("cuda", gpu) for gpu in sorted(four_gpus)]
