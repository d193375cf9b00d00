"""Deployed rounds with fine-tuned networks: LoRA students, and teachers unlike the student."""

import shutil
import tomllib

import numpy as np
import pytest

import fedkd
from fedkd.app.deploy.approval import decisions
from fedkd.app.deploy.students import fetch
from fedkd.errors import ReleaseError
from fedkd.models.safe_load import pack_weights
from fedkd.models.serialization import read_weights, write_weights
from fedkd.models.training.anchored_teacher import AnchoredTask
from fedkd.results.seed_result import read_result
from tests.app.deploy import jobs
from tests.app.deploy.fetching import download, edit_json
from tests.app.deploy.reviews import configure, deploy_reviews, reviews
from tests.errors import codes, raises
from tests.models.training.interruptions import Killed, count_epochs, kill_in_round
from tests.tiny_bert import write_tiny_bert

pytestmark = pytest.mark.slow

POLICY = "allow = ['predictions', 'unvalidated_rounds']\n"
TEXTS = [text for text, _ in reviews(100, "public")]
SCENARIO = """
name = "reviews"
data.source = "public.csv"
data.labeled = false
data.transfer = { max_samples = 60, num_augmented = 0 }
labels.keep = ["bad", "good"]
privacy.allow = ["predictions", "unvalidated_rounds"]
algorithm = [{ name = "anchored", rounds = 2 }]
method = [{ name = "cross-entropy" }]
"""


def deploy(tmp_path, names=("a",), policy=POLICY):
    """Create a deployment whose clients fine-tune another checkpoint than the student's."""
    root = tmp_path / "deployment"
    deploy_reviews(root, policy, names)
    (root / "server/scenario.toml").write_text(f"clients.count = {len(names)}\n{SCENARIO}")
    (root / "server/public.csv").write_text("\n".join(["text", *TEXTS]))
    teacher = {"model": "transformer", "name": write_tiny_bert(tmp_path / "large", TEXTS[:9])}
    for name in names:
        configure(root / "clients" / name, teacher=teacher | {"max_steps": 2})
    write_tiny_bert(tmp_path / "small", TEXTS)
    return root


def submit(root, extra=""):
    name = root.parent / "small"
    return jobs.submit(root, f"student={{model='transformer', name='{name}', max_steps=3{extra}}}")


@pytest.fixture
def trained(monkeypatch):
    """The names of the ways in which clients have trained anchored teachers."""
    calls = []
    for name in ("teach_from_student", "teach_correction"):

        def record(*arguments, name=name, method=getattr(AnchoredTask, name)):  # noqa: B008
            calls.append(name)
            return method(*arguments)

        monkeypatch.setattr(AnchoredTask, name, record)
    return calls


def test_lora_student_reaches_all_sites_without_its_base_model(tmp_path, trained, monkeypatch):
    root = deploy(tmp_path, ("a", "b"))
    run = jobs.run_job(root, submit(root, ", lora_rank=2"))
    assert trained == ["teach_from_student"] * 2
    assert len(read_result(run).rounds) == 2
    student = run.root / "student"
    assert len(pack_weights(student)) < (student / "model.safetensors").stat().st_size / 3

    expected = fedkd.load_student(student).predict_proba(TEXTS)
    # A server could offer a checkpoint that differs from the adapters that the clients evaluated.
    write_weights(student, {name: -weight for name, weight in read_weights(student).items()})
    fetched = []
    real = fetch._download
    monkeypatch.setattr(fetch, "_download", lambda *args: (fetched.extend(args[2]), real(*args)))
    for name in "ab":
        (folder,) = download(root / "clients" / name, run)
        np.testing.assert_array_equal(fedkd.load_student(folder).predict_proba(TEXTS), expected)
    assert {name for name in fetched if "safetensors" in name} == {"adapter/model.safetensors"}

    shutil.rmtree(root / "clients/b/students")
    edit_json(student / "fedkd.json", lambda values: values.update(eval_batch_tokens=10**12))
    with raises(ReleaseError, mentions="eval_batch_tokens"):
        download(root / "clients/b", run)
    edit_json(student / "fedkd.json", lambda values: values.pop("eval_batch_tokens"))

    # Without adapters, nothing shows that the checkpoint is based on the approved one.
    shutil.rmtree(student / "adapter")
    shutil.rmtree(root / "clients/a/students")
    with raises(ReleaseError, code="invalid_student"):
        download(root / "clients/a", run)


def test_client_trains_the_model_that_its_approval_described(tmp_path, trained):
    root = deploy(tmp_path)
    job = submit(root)
    assert "round_model" in codes(jobs.approve(root / "clients/a", job))
    jobs.run_job(root, job)
    assert trained == ["teach_from_student"]


def test_standing_policy_replaces_the_teacher_only_after_an_operator_has_agreed(tmp_path):
    root = deploy(tmp_path, policy=f"{POLICY}approval.automatic = true\n")
    client = root / "clients/a"
    own = tomllib.loads((client / "client.toml").read_text())["teacher"]
    configure(client, teacher={"model": "bow"})  # It learns a correction.
    jobs.approve(client, submit(root))
    assert decisions.receive_job(client, submit(root).to_bytes())

    configure(client, teacher=own)
    job = submit(root)
    assert not decisions.receive_job(client, job.to_bytes())
    decisions.approve_job(client, job.id)
    assert decisions.receive_job(client, submit(root).to_bytes())


def test_clients_teach_at_the_temperature_that_they_have_reviewed(tmp_path, monkeypatch):
    root = deploy(tmp_path)
    scenario = root / "server/scenario.toml"
    scenario.write_text(scenario.read_text().replace("rounds = 2", "rounds = 2, temperature = 3"))
    temperatures = []
    teach = AnchoredTask.teach_from_student
    monkeypatch.setattr(
        AnchoredTask,
        "teach_from_student",
        lambda task, *rest: temperatures.append(task.temperature) or teach(task, *rest),
    )
    job = submit(root)
    decisions.receive_job(root / "clients/a", job.to_bytes())
    review = decisions.review_job(root / "clients/a", job.id)
    assert "algorithm.0.temperature" in jobs.details(review, "change", "key")
    jobs.run_job(root, job)
    assert temperatures == [3]


def test_job_killed_in_a_teacher_and_in_a_round_resumes_to_the_same_student(tmp_path):
    root = deploy(tmp_path)
    teacher = {"model": "transformer", "name": str(tmp_path / "large"), "lora_rank": 2}
    configure(root / "clients/a", teacher=teacher | {"max_steps": 3, "batch_size": 500})
    job = submit(root)
    jobs.approve(root / "clients/a", job)
    whole = jobs.run_job(shutil.copytree(root, tmp_path / "whole", symlinks=True), job)

    with pytest.raises(Killed), count_epochs(1):
        jobs.run_job(root, job)
    assert list(root.glob("clients/**/checkpoints/*.pt"))
    with pytest.raises(Killed), kill_in_round():
        jobs.run_job(root, job)
    resumed = jobs.run_job(root, job)
    assert pack_weights(resumed.root / "student") == pack_weights(whole.root / "student")
