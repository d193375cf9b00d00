"""A coordinator sends image students other than the approved one."""

import hashlib
import shutil

import numpy as np
import pytest
import safetensors.torch
import torch

from fedkd._utils.files import read_json
from fedkd.app.deploy.approval.decisions import approve_job, receive_job
from fedkd.app.deploy.approval.job_plan import JobPlan
from fedkd.calibration import DecisionRule
from fedkd.data.types.spec import InputSpec
from fedkd.errors import PolicyError
from fedkd.federation.protocol.messages import read_refusal
from fedkd.models.safe_load import pack_weights, weights_hash
from fedkd.models.vision.backbone import BackboneModel
from tests.app.deploy.coordinator import ask, forge
from tests.app.deploy.federation import set_policy
from tests.app.deploy.fetching import download, edit_json
from tests.app.deploy.jobs import server_run, submit
from tests.app.deploy.reviews import WORDS, configure, deploy_reviews
from tests.errors import raises
from tests.federation.step_requests import FINAL_STUDENT, SEND, iter_student_chunks
from tests.models.tiny_backbone import save_checkpoint

AUTOMATIC = "approval.automatic = true\n"


@pytest.fixture
def client(tmp_path):
    client = deploy_reviews(
        tmp_path / "d", f"allow = ['defaults', 'student_evaluation']\n{AUTOMATIC}"
    )
    rng = np.random.default_rng(0)
    for file in (client / "private.npz", tmp_path / "d/server/public.npz"):
        np.savez(file, x=rng.integers(0, 255, (60, 8, 8, 3), np.uint8), y=[*WORDS] * 30)
    configure(client, data={"path": "private.npz", "input_type": "image"}, teacher={"model": "cnn"})
    return client


@pytest.fixture
def student(tmp_path):
    save_checkpoint(tmp_path / "base")
    return {"model": "backbone", "name": str(tmp_path / "base")}


def image_job(client, student):
    data = "data.input_type='image'", "data.source='public.npz'"
    job = submit(client.parents[1], *data, "clients.evaluate_student=true")
    return forge(job, student=student)


def request_fields(folder, student):
    BackboneModel(**student).build(2, seed=1).save(folder, [*WORDS])
    (fields,) = iter_student_chunks(folder, 2**24)
    return fields


def weight_fields(weights):
    data = safetensors.torch.save(weights)
    return {"block": data, "size": len(data), "sha256": hashlib.sha256(data).hexdigest()}


@pytest.mark.slow
@pytest.mark.parametrize("fine_tune", [False, True])
def test_only_weights_of_the_approved_student_are_accepted(client, student, fine_tune, tmp_path):
    student |= {"fine_tune": fine_tune}
    job = image_job(client, student)
    assert not receive_job(client, job.to_bytes())
    approve_job(client, job.id)
    honest = request_fields(tmp_path / "honest", student)

    def refusal(fields):
        return read_refusal(ask(client, job.runs[0], SEND, **FINAL_STUDENT, **honest | fields))

    changes = {"image_size": 8, "hidden_size": 3, "dtype": "bfloat16", "eval_batch_size": 99}
    for key, value in (changes | {"fine_tune": not fine_tune}).items():
        assert refusal(request_fields(tmp_path / key, student | {key: value})).key == "structure"
    save_checkpoint(tmp_path / "vit", "vit")
    other = request_fields(tmp_path / "other", student | {"name": str(tmp_path / "vit")})
    assert refusal(other | {"structure": honest["structure"]}).code.startswith("tensor_")

    weights = safetensors.torch.load(pack_weights(tmp_path / "honest"))
    name = min(key for key in weights if key.endswith("weight"))
    for change, code in (
        ({"backbone/../../weight": torch.ones(1)}, "tensor_names"),
        ({name: weights[name].repeat_interleave(2, 0)}, "tensor_shape"),
        ({name: weights[name].double()}, "tensor_shape"),
        ({name: weights[name] * torch.nan}, "not_finite"),
    ):
        assert refusal(weight_fields(weights | change)).code == code
    assert not refusal({"name": str(tmp_path / "vit")})
    assert weights_hash(client / "state" / job.id / "0/student") == honest["sha256"]


@pytest.mark.parametrize(
    "settings",
    [{"image_size": 4096}, {"eval_batch_size": 10**7}],
    ids=["image-size", "batch-size"],
)
def test_image_batches_count_toward_the_memory_limit(client, student, settings):
    assert JobPlan(client, image_job(client, student | {"image_size": 384})).cost.memory_gb < 1
    with raises(PolicyError, key="approval.max_memory_gb"):
        JobPlan(client, image_job(client, student | settings))


@pytest.mark.slow
def test_fetch_loads_no_model_that_no_operator_approved(client, student, tmp_path):
    set_policy(client, AUTOMATIC)  # It declines students, so the policy ignores their settings.
    job = image_job(client, student)
    assert receive_job(client, job.to_bytes())
    run = server_run(tmp_path, job)
    sent = run.root / "student"
    BackboneModel(**student).build(2, seed=1).save(sent, job.public[0].class_names)
    InputSpec.of(job.public[0].transfer).save(sent)
    DecisionRule().save(sent)
    (run.root / "DONE").touch()
    edit_json(sent / "fedkd.json", lambda values: values["settings"].update(name="/another/model"))

    with raises(PolicyError, code="new_model"):
        download(client, run)
    approve_job(client, job.id)
    (folder,) = download(client, run)
    assert weights_hash(folder) == weights_hash(sent)
    assert read_json(folder / "fedkd.json")["settings"]["name"] == student["name"]

    # The client bundles its own checkpoint in place of the server's copy.
    shutil.rmtree(folder)
    save_checkpoint(sent / "pretrained_copy", "vit")
    (folder,) = download(client, run)
    assert weights_hash(folder / "pretrained_copy") == weights_hash(tmp_path / "base")
