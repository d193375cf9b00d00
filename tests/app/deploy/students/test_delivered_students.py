"""A client accepts every kind of student that its job can train, and none with other settings."""

import shutil
from contextlib import chdir
from unittest import mock

import numpy as np
import pytest
import torch

import fedkd
from fedkd._utils.files import read_json, write_json
from fedkd._utils.json_lines import read_rows
from fedkd.app.deploy.approval.decisions import receive_job, review_job
from fedkd.app.deploy.approval.job_checks import parse_job
from fedkd.app.deploy.students.download_checks import ApprovedJob, check_student
from fedkd.calibration import DecisionRule
from fedkd.data.types.spec import InputSpec
from fedkd.errors import ModelError, ReleaseError
from fedkd.models import parse_model
from fedkd.models.hf.transformer import Transformer
from fedkd.models.output_layout import OutputLayout
from fedkd.models.serialization import read_weights, write_weights
from fedkd.models.spec import ModelSpec
from fedkd.models.standalone import make_standalone
from fedkd.models.subclass_head import MarginalizedClassifier
from tests.app.deploy import hospitals
from tests.app.deploy.coordinator import forge
from tests.app.deploy.fetching import download, edit_json
from tests.app.deploy.jobs import approve, run_job, submit
from tests.app.deploy.reviews import WORDS, deploy_reviews, reviews, write_csv
from tests.app.deploy.topic_deployment import seed_dir
from tests.errors import codes, raises
from tests.models.tiny_backbone import save_checkpoint
from tests.models.tiny_model2vec import save_model2vec
from tests.models.upgrades import forget_encoders, upgrade_transformers
from tests.tiny_bert import write_tiny_bert

pytestmark = pytest.mark.slow

SCRATCH = {"model": "transformer", "num_layers": 1, "hidden_size": 16, "num_heads": 2}
LORA = {"model": "transformer", "name": "./bert", "lora_rank": 2}


@pytest.fixture(scope="module")
def root(tmp_path_factory):
    """A deployment with public texts and images, and some checkpoints."""
    root = tmp_path_factory.mktemp("students") / "d"
    deploy_reviews(root)
    pixels = np.random.default_rng(0).integers(0, 255, (60, 8, 8, 3), np.uint8)
    np.savez(root / "server/public.npz", x=pixels, y=[*WORDS] * 30)
    write_tiny_bert(root / "bert", [text for text, _ in reviews(50, 0)])
    weights = read_weights(shutil.copytree(root / "bert", root / "flipped"))
    write_weights(root / "flipped", {name: value.flip(0) for name, value in weights.items()})
    for name, value in (("causal", True), ("null", None)):  # of a key that the job's model lacks
        config = shutil.copytree(root / "bert", root / name) / "config.json"
        write_json(config, read_json(config) | {"is_causal": value})
    for mode in ("mean", "max"):  # Only the first has the form of a stock classifier.
        folder = shutil.copytree(root / "bert", root / mode)
        pooling = {"embedding_dimension": 32, "pooling_mode": mode}
        write_json(folder / "1_Pooling/config.json", pooling)
    save_model2vec(root / "static")
    save_checkpoint(root / "resnet")
    save_checkpoint(root / "vit", "vit")
    return root


def terms(root, job, **tables) -> ApprovedJob:
    return ApprovedJob(parse_job(forge(job, **tables), root), job.public[0])


def save_student(folder, job, settings, layout=None):
    transfer = job.public[0].transfer
    num_outputs = layout.num_outputs(2) if layout else 2
    model = parse_model(ModelSpec(**settings), "student")
    student = model.build(num_outputs, seed=1, public_inputs=transfer, fit_inputs=transfer)
    if layout:
        student = MarginalizedClassifier(2, student, layout)
    student.save(folder, job.public[0].class_names)
    InputSpec.of(transfer).save(folder)
    DecisionRule().save(folder)
    make_standalone(folder)
    return folder


@pytest.mark.parametrize(
    ("student", "change", "key"),
    [
        ({"model": "bow"}, {"hidden_size": 4}, "hidden_size"),
        ({"model": "encoder", "name": "./bert"}, {"max_length": 5}, "max_length"),
        ({"model": "encoder", "name": "./bert"}, {"name": "./flipped"}, "student.name"),
        ({"model": "encoder", "name": "./static"}, {"hidden_size": 4}, "hidden_size"),
        (SCRATCH, {"num_layers": 2}, "config.num_hidden_layers"),
        (
            {"model": "transformer", "name": "./bert"},
            {"eval_batch_tokens": 999},
            "eval_batch_tokens",
        ),
        (
            {"model": "transformer", "name": "./bert", "lora_rank": 2},
            {"max_length": 5},
            "max_length",
        ),
        ({"model": "transformer", "name": "./bert"}, {"name": "./causal"}, "config.is_causal"),
        ({"model": "transformer", "name": "./bert"}, {"name": "./null"}, "config.is_causal"),
        ({"model": "transformer", "name": "./mean"}, {"name": "./max"}, "config.architectures"),
        ({"model": "transformer", "name": "./max"}, {"max_length": 5}, "max_length"),
        ({"model": "cnn"}, {"channels": [3]}, "channels"),
        ({"model": "backbone", "name": "./resnet"}, {"fine_tune": True}, "fine_tune"),
        (
            {"model": "backbone", "name": "./vit", "fine_tune": True},
            {"name": "./resnet"},
            "fingerprint",
        ),
    ],
)
def test_student_needs_the_settings_of_its_job(root, tmp_path, *, student, change, key):
    images = "data.input_type='image'", "data.source='public.npz'"
    job = submit(root, *(images if student["model"] in ("cnn", "backbone") else ()))
    approved = terms(root, job, student=student)
    with chdir(root):
        check_student(save_student(tmp_path / "honest", job, student), approved)
        with raises(ReleaseError, key=key, code="unapproved_student"):
            check_student(save_student(tmp_path / "forged", job, student | change), approved)


@pytest.mark.parametrize(
    "student",
    [SCRATCH, {"model": "transformer", "name": "./bert"}, {"model": "encoder", "name": "./bert"}],
)
def test_student_from_a_later_release_of_transformers_is_accepted(
    root, tmp_path, student, monkeypatch
):
    job = submit(root)
    monkeypatch.chdir(root)
    with pytest.MonkeyPatch.context() as patch:
        upgrade_transformers(patch)
        folder = save_student(tmp_path, job, student)
    forget_encoders()
    check_student(folder, terms(root, job, student=student))
    if student["model"] == "transformer":
        assert "new_option" not in read_json(folder / "config.json")
        edit_json(folder / "config.json", lambda values: values.update(hidden_act="relu", new=1))
        with raises(ReleaseError, key="config.hidden_act"):
            check_student(folder, terms(root, job, student=student))


@pytest.mark.parametrize(
    "student", [{"model": "bow"}, SCRATCH, LORA, {"model": "transformer", "name": "./mean"}]
)
def test_subclass_outputs_need_a_method_that_trains_them(root, tmp_path, student, monkeypatch):
    job = submit(root)
    monkeypatch.chdir(root)
    folder = save_student(tmp_path, job, student, OutputLayout(1, 3))
    check_student(folder, terms(root, job, student=student, method=[{"name": "lelp"}]))
    for method in ({"name": "lelp", "num_subclasses": 2}, {"name": "cross-entropy"}):
        with raises(ReleaseError, key="num_subclasses"):
            check_student(folder, terms(root, job, student=student, method=[method]))


@pytest.mark.parametrize("key", ["num_outputs", "num_subclasses"])
def test_padded_adapter_file_does_not_get_a_large_head_built(root, tmp_path, monkeypatch, key):
    job = submit(root)
    monkeypatch.chdir(root)
    folder = save_student(tmp_path, job, LORA)
    edit_json(folder / "fedkd.json", lambda values: values.update(labels=list(range(1000))))
    write_weights(folder / "adapter", {"padding": torch.zeros(1000, 32, dtype=torch.uint8)})
    if key == "num_subclasses":
        layout = {"num_heads": 1, "num_subclasses": 500, "temperature": 1}
        write_json(folder / "subclasses.json", {"labels": job.public[0].class_names} | layout)
    with mock.patch.object(Transformer, "build") as build, raises(ReleaseError, key=key):
        check_student(folder, terms(root, job, student=LORA))
    build.assert_not_called()


@pytest.mark.parametrize("student", [LORA, LORA | {"name": "./max", "dtype": "bfloat16"}])
def test_lora_student_cannot_declare_another_rank(root, tmp_path, monkeypatch, student):
    job = submit(root)
    monkeypatch.chdir(root)
    folder = save_student(tmp_path, job, student)
    check_student(folder, terms(root, job, student=student))
    edit_json(folder / "fedkd.json", lambda values: values.update(lora_rank=3))
    with raises(ReleaseError, key="lora_rank"):
        check_student(folder, terms(root, job, student=student))


def test_server_refuses_a_warm_start_that_clients_would_refuse(root, tmp_path):
    folder = save_student(tmp_path / "start", submit(root), {"model": "bow", "hidden_size": 4})
    write_csv(root / "server/own.csv", reviews(60, "server"))
    server = f"server={{source='own.csv', model_path='{folder}', warm_start=true}}"
    with raises(ModelError, key="server.model_path"):
        submit(root, server, "clients.evaluate_student=false")
    check_student(folder, terms(root, submit(root, server, "student.hidden_size=4")))


def test_estimator_must_be_the_approved_one_whatever_its_metadata_says(tmp_path):
    root = hospitals.deploy(tmp_path)
    job = submit(root, "student={model='sklearn', estimator='DecisionTreeClassifier'}")
    (folder,) = download(root / "clients/a", run_job(root, job))
    other = {"model": "sklearn", "estimator": "LogisticRegression"}
    edit_json(folder / "fedkd.json", lambda values: values["student"].update(other))
    with raises(ReleaseError, key="estimator"):
        check_student(folder, terms(root, job, student=other))


def test_own_module_is_delivered(tmp_path):
    def delivered_net(num_features, num_classes):
        return torch.nn.Linear(num_features, num_classes)

    fedkd.register(delivered_net, "delivered_net")
    root = hospitals.deploy(tmp_path)
    job = submit(root, "student={model='module', factory='delivered_net'}", "algorithm.rounds=1")
    assert download(root / "clients/a", run_job(root, job))


def test_topic_model_needs_the_size_of_its_job(topic_deployment):
    root = topic_deployment
    (folder,) = download(root / "clients/client-0", run_job(root, submit(root)))
    with raises(ReleaseError, key="hidden_sizes"):
        check_student(folder, terms(root, submit(root, "topics.student.hidden_sizes=[7]")))


def test_approval_runs_the_jobs_encoder_on_no_private_document(topic_deployment):
    client = topic_deployment / "clients/client-0"
    with mock.patch("fedkd.app.prepare.deployed.topic_setup.check_encoders") as check:
        bert = write_tiny_bert(topic_deployment / "bert", ["some words"])
        approve(client, submit(topic_deployment, f"topics.encoder={bert}"))
    (name,), texts = check.call_args.args
    private = read_rows(seed_dir(client) / "private.jsonl")["text"]
    assert name.endswith("bert") and texts and not set(texts) & set(private)


def test_review_warns_of_documents_that_the_jobs_encoder_cannot_read(topic_deployment):
    client = topic_deployment / "clients/client-0"
    bert = write_tiny_bert(topic_deployment / "bert", ["a made-up document"])
    job = submit(topic_deployment, f"topics.encoder={bert}")
    receive_job(client, job.to_bytes())
    assert "text_loss" in codes(review_job(client, job.id))
