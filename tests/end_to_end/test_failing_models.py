"""A simulation stops if a model diverges or no client can use it. A deployed client hides both."""

import pytest

import fedkd
from clients.teachers.classifier_client import ClassifierClient
from fedkd._utils.files import read_json, write_json
from fedkd.errors import ModelError, QuorumError
from fedkd.models.hf.transformer import Transformer
from fedkd.models.safe_load import architecture_hash
from fedkd.pipeline.client_model import ClientModel
from fedkd.pipeline.local_data import LocalData
from tests.algorithms.anchored.skewed_federation import (
    CLIENTS,
    FAST,
    SECURE,
    skewed,
    teachers,
    validators,
    warned,
)
from tests.app.deploy import hospitals
from tests.app.deploy.jobs import run_job, submit
from tests.app.deploy.reviews import configure
from tests.end_to_end.small import run
from tests.errors import events, raises
from tests.federation.toy import toy
from tests.hub import MINILM, from_hub

pytestmark = pytest.mark.usefixtures("small_clusters")

EXPLODING = {"learning_rate": 1e30}
ONE_SHOT = {"name": "one-shot"}


@pytest.mark.slow
@pytest.mark.parametrize(
    ("sender", "tables"),
    [
        ("steps.input_delivery", {}),
        ("steps.input_delivery", {"privacy": SECURE}),
        (
            "steps.input_delivery",
            {"privacy": {"override": [{"clients": [0], "allow": ["predictions"]}]}},
        ),
        ("evaluation.client_evaluation", {"clients": CLIENTS | {"evaluate_student": True}}),
    ],
    ids=["rounds", "secure rounds", "one client declines", "evaluation"],
)
def test_simulation_fails_if_all_clients_refuse_the_student(tmp_path, monkeypatch, sender, tables):
    scenario = skewed(tmp_path, **tables)
    with monkeypatch.context() as patch:
        patch.setattr(f"server.{sender}.architecture_hash", lambda folder: "another")
        with raises(ModelError, code="student_refused", mentions="architecture"):
            run(scenario)
    assert teachers(run(scenario), 2)  # Nothing is lost: the run resumes, and takes its rounds.


@pytest.mark.slow
def test_simulation_fails_if_no_client_can_train_from_the_student(tmp_path, monkeypatch):
    monkeypatch.setattr(LocalData, "teach", lambda *args, **kwargs: 1 / 0)
    with raises(ModelError, code="student_refused", mentions="ZeroDivisionError"):
        run(skewed(tmp_path))


@pytest.mark.slow
def test_simulation_shows_a_teachers_own_error(tmp_path, monkeypatch):
    train = ClassifierClient.train
    working = set()

    def fail(teacher):
        if teacher.client.config.name not in working:
            raise RuntimeError("no kernel for Mrs Quill")
        return train(teacher)

    monkeypatch.setattr(ClassifierClient, "train", fail)
    scenario = skewed(tmp_path, algorithm=ONE_SHOT, clients={"count": 4, "quorum": 2})
    with pytest.raises(QuorumError, match="Quill") as caught:
        run(scenario)
    assert "refus" not in str(caught.value) and "statistics_only" not in str(caught.value)

    working.update(["client-0", "client-1"])  # The run now survives the others.
    folder = run(scenario)
    assert "Quill" in str(folder.input_warnings())
    (warning,) = events(folder, code="missing_teachers")
    assert warning["clients"] == ["client-2", "client-3"]
    shareable = str(events(folder, event="unusable reply")) + folder.result.read_text()
    assert "Quill" not in shareable and "refused" not in shareable


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["drop", "corrupt"])
def test_simulated_faults_of_all_clients_only_end_the_rounds(tmp_path, kind):
    faults = {"rate": 0.999, "kinds": [kind], "stages": ["train"]}
    assert warned(run(skewed(tmp_path, faults=faults)), "rounds_interrupted")


@pytest.mark.slow
@pytest.mark.parametrize(
    ("teacher", "rounds"),
    [(FAST, {"rounds": 2}), (FAST, ONE_SHOT), ({"model": "mlp", "epochs": 3}, ONE_SHOT)],
    ids=["anchored", "fixed steps", "early stopping"],
)
def test_one_diverged_teacher_stops_a_simulation_despite_a_quorum(tmp_path, teacher, rounds):
    teacher = teacher | {"override": [{"clients": [1], **EXPLODING}]}
    scenario = skewed(
        tmp_path, teacher=teacher, algorithm=rounds, clients={"count": 4, "quorum": 2}
    )
    with raises(ModelError, code="diverged", key="teacher.learning_rate", value="client-1"):
        run(scenario)


@pytest.mark.slow
@pytest.mark.parametrize("rounds", [{"rounds": 2}, ONE_SHOT], ids=str)
def test_diverged_student_stops_a_run(tmp_path, rounds):
    with raises(ModelError, code="diverged", key="student.learning_rate"):
        run(skewed(tmp_path, student=FAST | EXPLODING, algorithm=rounds))


@pytest.mark.slow
def test_nan_weights_from_a_plugins_own_loop_stop_a_simulation(tmp_path, monkeypatch):
    predict = ClientModel.logits

    def predict_then_diverge(model):
        logits = predict(model)
        next(model.classifier.module.parameters()).data.fill_(float("nan"))
        return logits

    monkeypatch.setattr(ClientModel, "logits", predict_then_diverge)
    with raises(ModelError, code="diverged"):
        fedkd.run(toy(tmp_path, "fd", rounds=1))


@pytest.mark.slow
def test_deployed_client_replies_as_usual_after_diverging(tmp_path):
    policy = "allow = ['defaults', 'exact_statistics', 'anchored_rounds', 'validation']\n"
    root = hospitals.deploy(tmp_path, policy, 100)
    configure(root / "clients" / "a", teacher={"model": "mlp", "max_steps": 5, **EXPLODING})
    job = submit(
        root,
        "data.transfer.max_samples=100",
        "algorithm={rounds=2, bounded=true}",
        "clients.evaluate_student=false",
    )
    folder = run_job(root, job)
    assert teachers(folder, 2) == list("abcd")
    assert not events(folder, event="unusable reply")
    assert list((root / "clients" / "a").rglob("errors.log"))  # Only its operator is told.


def test_trained_tokenizer_is_part_of_the_architecture_but_its_padding_is_not(tmp_path):
    model = Transformer(hidden_size=8).build(2, seed=0, public_inputs=["a b"], fit_inputs=["a"])
    model.save(tmp_path, ["no", "yes"])
    used = architecture_hash(tmp_path)
    tokenizer = read_json(tmp_path / "tokenizer.json")
    write_json(tmp_path / "tokenizer.json", tokenizer | {"padding": {"strategy": {"Fixed": 128}}})
    assert architecture_hash(tmp_path) == used
    write_json(tmp_path / "tokenizer.json", tokenizer | {"normalizer": {"type": "Strip"}})
    assert architecture_hash(tmp_path) != used


@pytest.mark.slow
def test_real_checkpoint_takes_its_rounds(tmp_path):
    model = {"model": "transformer", "name": from_hub(MINILM), "max_steps": 1, "max_length": 4}
    transfer = {"from": "transfer", "max_samples": 40, "num_augmented": 0}
    data = {"source": "generated:moods", "max_samples": 260, "transfer": transfer}
    folder = run(skewed(tmp_path, data=data, clients={"count": 2}, teacher=model, student=model))
    assert teachers(folder, 1) == validators(folder, 1) == ["client-0", "client-1"]
    assert not events(folder, event="unusable reply")


@pytest.mark.slow
def test_diverged_sub_teacher_stops_a_simulation_instead_of_abstaining(tmp_path):
    data = {
        "source": "generated:moods",
        "max_samples": 200,
        "transfer": {"from": "train", "max_samples": 20, "num_augmented": 0},
    }
    privacy = {"epsilon": 8, "mechanism": {"name": "pate", "num_teachers": 2}}
    student = {"model": "bow", "hidden_size": 4, "max_steps": 5}
    models = {"teacher": student | EXPLODING, "student": student}
    with raises(ModelError, code="diverged"):
        run(skewed(tmp_path, data=data, privacy=privacy, algorithm=ONE_SHOT, **models))
