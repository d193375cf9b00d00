"""At a deployed client with DP, no record's features depend on another record.

Only some processors round a sample according to its position in a batch. These tests therefore
watch the size of each batch that reaches a frozen network, which works on any processor.
"""

from functools import partial

import numpy as np
import pytest
from torch import nn

from clients import app
from fedkd.app.deploy.approval.data_version import refresh_data
from fedkd.app.deploy.approval.job_plan import JobPlan
from fedkd.data.types.text import Texts
from fedkd.errors import DeployError
from fedkd.models import parse_model
from fedkd.models.spec import ModelSpec
from tests.app.deploy.coordinator import ask
from tests.app.deploy.federation import set_policy
from tests.app.deploy.jobs import run_job, submit
from tests.app.deploy.reviews import WORDS, configure, deploy_reviews, reviews, write_csv
from tests.errors import assert_refused, raises
from tests.models.tiny_backbone import IMAGES, save_checkpoint
from tests.tiny_bert import write_tiny_bert

ALLOW = "allow = ['defaults', 'votes', 'codistillation', 'pretraining', 'student_evaluation']\n"
DP_SGD = "privacy.mechanism={name='dp-sgd', steps=2}"
PATE = "privacy.mechanism={name='pate', num_teachers=2}"
SUMS = "privacy.statistics_only=true"
VOTES = ("algorithm.name='votes'", "algorithm.rounds=1")
EVALUATION = ("clients.evaluate_student=true", "privacy.statistics=[{name='evaluation'}]")
PRETRAINING = "server={source='labeled.csv', pretrain_teachers=true}"


@pytest.fixture(scope="module")
def models(tmp_path_factory):
    bert = write_tiny_bert(tmp_path_factory.mktemp("bert"), [text for text, _ in reviews(99, 0)])
    save_checkpoint(resnet := tmp_path_factory.mktemp("resnet"))
    return {
        "encoder": {"model": "encoder", "name": bert, "eval_batch_tokens": 32},
        "backbone": {"model": "backbone", "name": str(resnet), "eval_batch_size": 4},
        "cnn": {"model": "cnn"},
    }


@pytest.fixture
def batch_sizes():
    """The size of each batch that reaches a token embedding or a convolution."""
    sizes = []

    def record(module, inputs):
        if isinstance(module, nn.Embedding | nn.Conv2d):
            sizes.append(len(inputs[0]))

    with nn.modules.module.register_module_forward_pre_hook(record):
        yield sizes


@pytest.fixture
def serve(models, batch_sizes, tmp_path, monkeypatch):
    """Run a job, and return the batch sizes that occurred while its client handled a request."""
    reply = app._reply
    at_client = set()

    def watch(*arguments):
        batch_sizes.clear()
        content = reply(*arguments)
        at_client.update(batch_sizes)
        return content

    def run(kind, *overrides):
        root = tmp_path / "d"
        client = deploy_reviews(root)
        if overrides:
            set_policy(client, f"epsilon = 9\n{ALLOW}")
            overrides += ("privacy.epsilon=4",)
        write_csv(root / "server/labeled.csv", reviews(40, "labeled"))
        configure(client, teacher=models[kind] | {"epochs": 1})
        if kind != "encoder":
            rng = np.random.default_rng(0)
            for file in (client / "private.npz", root / "server/public.npz"):
                np.savez(file, x=rng.integers(0, 255, (50, 8, 8, 3), np.uint8), y=[*WORDS] * 25)
            data = {"path": "private.npz", "input_type": "image"}
            configure(client, data=data | {"num_samples": 50, "class_names": [*WORDS]})
            overrides += ("data.input_type='image'", "data.source='public.npz'")
        for role in ("teacher", "student"):
            overrides += tuple(f"{role}.{key}={value!r}" for key, value in models[kind].items())
        run.submit = partial(submit, root, "clients.evaluate_student=false", *overrides)
        run.job = run.submit()
        run_job(root, run.job)
        assert not list(client.rglob("*errors*"))
        return at_client

    monkeypatch.setattr(app, "_reply", watch)
    return run


@pytest.mark.parametrize(
    ("kind", "overrides", "leaves"),
    [
        ("encoder", [DP_SGD, "algorithm={name='consensus', rounds=2}"], "rounds/1/teacher"),
        ("encoder", [DP_SGD, PRETRAINING], "pretrained"),
        ("encoder", [PATE], "teacher/0001"),
        ("encoder", [*VOTES, *EVALUATION], "student.npz"),
        ("backbone", [DP_SGD, "algorithm={name='consensus', rounds=2}"], "rounds/1/teacher"),
        ("backbone", [PATE], "teacher/0001"),
        ("backbone", [SUMS], "releases"),
        ("cnn", [SUMS], "releases"),
    ],
)
def test_client_with_dp_computes_features_one_sample_at_a_time(
    serve, tmp_path, kind, overrides, leaves
):
    assert serve(kind, *overrides) == {1}
    assert list(tmp_path.glob(f"d/clients/a/**/{leaves}")), "the job must take the intended route"


@pytest.mark.slow
def test_teacher_that_an_earlier_version_trained_is_refused_until_a_refresh(serve, tmp_path):
    serve("backbone", DP_SGD)
    client = tmp_path / "d/clients/a"
    later = serve.submit()
    assert JobPlan(client, later).seeds[0].is_trained
    (marker,) = client.rglob("isolated-samples")
    marker.unlink()
    assert_refused(ask(client, serve.job.runs[0], "train"), DeployError, code="outdated_job")
    with raises(DeployError, code="outdated_job"):
        JobPlan(client, later)
    refresh_data(client)
    assert not JobPlan(client, later).seeds[0].is_trained


def test_client_without_dp_keeps_its_batches(serve):
    assert max(serve("backbone")) == 4


@pytest.mark.parametrize("kind", ["encoder", "backbone"])
def test_features_that_were_cached_in_batches_are_not_reused(models, batch_sizes, tmp_path, kind):
    samples = IMAGES[:6] if kind == "backbone" else Texts([text for text, _ in reviews(6, 1)])
    model = parse_model(ModelSpec(**models[kind]), "teacher").build(
        2, seed=0, public_inputs=samples, fit_inputs=samples, cache_dir=tmp_path
    )
    batched = model.embed(samples)
    batch_sizes.clear()
    model.embed(samples)
    assert not batch_sizes
    with app.isolate_samples():
        np.testing.assert_allclose(model.embed(samples), batched, atol=1e-4)
    assert set(batch_sizes) == {1}
