"""Whole jobs on a GPU, which must give the predictions of the CPU and free its memory."""

import numpy as np
import pytest

from fedkd._utils.files import read_arrays
from tests.cache.tiny import TOPICS, complete, tiny, write_data
from tests.data.types.pictures import write_folder
from tests.gpu.device import as_default_device, comparable_devices, leaves_no_memory
from tests.models.tiny_backbone import save_checkpoint
from tests.tiny_bert import write_tiny_bert

pytestmark = [pytest.mark.gpu, pytest.mark.slow, pytest.mark.long]
NUM_SAMPLES = 400  # The clients must hold out enough for anchored rounds.
CNN = {"model": "cnn", "channels": [2], "hidden_size": 8, "max_steps": 2}
COMMON = {"clients.count": 2, "algorithm.rounds": 2}
NO_BOW = {"teacher.num_features": None, "student.num_features": None}


def models(**settings):
    return NO_BOW | {"teacher": settings | {"max_steps": 2}, "student": settings | {"max_steps": 2}}


def images(folder):
    write_folder(folder / "images", NUM_SAMPLES)
    return {"data.source": str(folder / "images"), "data.input_type": "image"}


def bert(folder):
    write_data(folder / "data.csv", size=NUM_SAMPLES)
    (folder / "bert").mkdir()
    return write_tiny_bert(folder / "bert", [(folder / "data.csv").read_text()])


def cnn(folder):
    return (
        images(folder)
        | models(**CNN)
        | {
            "data.transfer.from": "train",
            "method": [{"name": "knot"}, {"name": "lelp", "num_subclasses": 2}],
            "baseline": [{"name": "fedavg", "num_rounds": 1, "learning_rate": 0.1}],
        }
    )


def transformer(folder):
    return models(model="transformer", name=bert(folder), eval_batch_tokens=8192) | {
        "data.transfer.from": "train",
        "method": [{"name": "knot", "solver": "sinkhorn"}],
    }


def encoder(folder):
    return models(model="encoder", name=bert(folder), eval_batch_tokens=2048)


def frozen_backbone(folder):
    save_checkpoint(folder / "resnet")
    return images(folder) | models(
        model="backbone", name=str(folder / "resnet"), eval_batch_size=64
    )


@pytest.mark.parametrize(
    ("job", "layer"),
    [
        (cnn, "Conv2d"),
        pytest.param(transformer, "LayerNorm", marks=pytest.mark.slow),
        pytest.param(encoder, "LayerNorm", marks=pytest.mark.slow),
        pytest.param(frozen_backbone, "Conv2d", marks=pytest.mark.slow),
    ],
)
@comparable_devices()
def test_job_with_rounds_matches_the_cpu(job, layer, tmp_path):
    changes = COMMON | job(tmp_path)
    on_cpu = complete(tiny(tmp_path, changes, {"run.output_dir": str(tmp_path / "cpu")}))
    with as_default_device() as passes, leaves_no_memory():
        on_device = complete(tiny(tmp_path, changes))

    assert passes[layer, "cuda"] > 10 * passes[layer, "cpu"]  # Loading runs one sample there.
    assert "send" in {entry["kind"] for entry in on_device.records("ledger")}
    actual = read_arrays(on_device.predictions_file)
    for name, expected in read_arrays(on_cpu.predictions_file).items():
        if name.startswith("probs/"):
            np.testing.assert_allclose(actual[name], expected, atol=0.02, err_msg=name)


def test_dp_sgd_keeps_the_convolutions_on_the_device(tmp_path):
    privacy = {"epsilon": 8.0, "mechanism": {"name": "dp-sgd", "steps": 2}}
    changes = images(tmp_path) | {"teacher": {"model": "cnn"}, "student": CNN, "privacy": privacy}
    with as_default_device() as passes, leaves_no_memory():
        assert complete(tiny(tmp_path, NO_BOW, changes, public=True)).done
    assert passes["Conv2d", "cuda"] and not passes["Conv2d", "cpu"]


def test_neural_topic_models_train_on_the_device(tmp_path):
    with as_default_device() as passes, leaves_no_memory():
        assert complete(tiny(tmp_path, TOPICS, {"clients.count": 2})).done
    assert passes["Linear", "cuda"]
