"""Jobs and requests that no honest server sends, aimed at the approval and its limits."""

import json

import numpy as np
import pytest

from fedkd.app.deploy.approval.decisions import receive_job, review_job
from fedkd.data.types.storage import fingerprint
from fedkd.errors import BudgetError, DataError, DeployError, ReleaseError
from fedkd.federation.protocol.job import Job
from fedkd.federation.protocol.messages import parse_description, read_refusal
from fedkd.federation.protocol.release import ARRAYS
from tests.app.deploy.coordinator import (
    FIXED_NOISE,
    PUBLIC,
    ROUNDS,
    SECURE,
    ask,
    forge,
    offer,
    send_labels,
)
from tests.app.deploy.jobs import approve, submit
from tests.app.deploy.reviews import configure, deploy_reviews
from tests.clients.secagg import make_terms
from tests.errors import assert_refused, codes, raises
from tests.hard_labels import HardLabels
from tests.tiny_bert import write_tiny_bert

AUTOMATIC = "approval.automatic = true\n"
UNIFORM = np.full((99, 2), 0.5, np.float16)


def with_public(job: Job, **values: object) -> bytes:
    forged = json.loads(job.to_bytes())
    forged["public"]["0"] |= values
    return json.dumps(forged).encode()


@pytest.mark.parametrize("folder", ["", "state/data"])
def test_automatic_approval_does_not_reveal_whether_a_file_exists(tmp_path, folder):
    """The copy of the private data is named after its hash, so this would confirm a guess."""
    policy = f"{FIXED_NOISE}{AUTOMATIC}allow = ['defaults', 'student_evaluation']"
    client, job = deploy_reviews(tmp_path / "d", policy), submit(tmp_path / "d")
    assert receive_job(client, job.to_bytes())
    name = str(next(client.glob("state/data/*.jsonl")).relative_to(client / folder))
    students = ({"model": "encoder", "name": guess} for guess in (name, f"{name}x"))
    run = {"backend": "remote", "input_dir": folder}
    jobs = [forge(job, student=student, run=run) for student in students]
    assert [receive_job(client, job.to_bytes()) for job in jobs] == [False, False]


@pytest.mark.parametrize("is_pretrained", [True, False])
def test_model_is_only_loaded_after_the_operator_approved_it_once(tmp_path, is_pretrained):
    student = {"hidden_size": 100}
    if is_pretrained:
        student = {"model": "transformer", "name": write_tiny_bert(tmp_path / "bert", ["a text"])}
    client = deploy_reviews(
        tmp_path / "d", f"{AUTOMATIC}allow = ['defaults', 'student_evaluation']"
    )
    first, second = (forge(submit(tmp_path / "d"), student=student) for _ in range(2))
    assert not receive_job(client, first.to_bytes())
    approve(client, first)
    assert receive_job(client, second.to_bytes())


def test_diverged_teacher_cannot_be_detected_without_paying_for_it(tmp_path):
    client = deploy_reviews(tmp_path / "d", f"{FIXED_NOISE}allow = ['defaults', 'codistillation']")
    configure(client, teacher={"model": "bow", "hidden_size": 8})
    outcomes = []
    for noise in (1, 1e34):
        dp = f"privacy.mechanism={{name='dp-sgd', learning_rate=1, noise_multiplier={noise}}}"
        run, public_id = offer(client, PUBLIC, dp, "method=[{name='embedding-distillation'}]")
        assert not read_refusal(send_labels(client, run, "embeddings_1", 0, UNIFORM))
        query = {"transfer_id": public_id}
        outcomes.append(read_refusal(ask(client, run, "embeddings_1", **query)))
        assert not read_refusal(ask(client, run, "predict_transfer", transfer_id=public_id))
        assert bool(read_refusal(ask(client, run, "embeddings_1", **query))) == (noise > 1)

        approve(client, job := forge(submit(tmp_path / "d", dp), **ROUNDS))
        ask(client, job.runs[0], "train")
        send_labels(client, job.runs[0], "consensus", 1, UNIFORM)
        outcomes.append(read_refusal(ask(client, job.runs[0], "codistill", round_number=1)))
    assert outcomes[:2] == outcomes[2:] and outcomes[1] is None, outcomes
    assert outcomes[0].code == "unpaid_teacher"


def test_job_cannot_silence_the_other_clients_in_secure_aggregation(tmp_path):
    """If b and c send known values, the sum reveals the predictions of a."""
    client = deploy_reviews(tmp_path / "d", AUTOMATIC, "abc")
    job = forge(submit(tmp_path / "d"), **SECURE)
    mute = {"name": "dp-sgd", "noise_multiplier": 1e9}
    privacy = {"secure_aggregation": True, "override": [{"clients": ["b", "c"], "mechanism": mute}]}
    one_class = {name: {"classes": {"bad": 0, "good": 0}, "groups": [0, 0]} for name in "bc"}
    assert not receive_job(client, with_public(job, label_sets=one_class))
    with raises(DeployError, key="privacy.override"):
        approve(client, forge(job, privacy=privacy))
    assert receive_job(client, job.to_bytes())


def test_peers_with_different_jobs_of_the_same_id_do_not_aggregate(tmp_path, monkeypatch):
    """An ID is short enough for a birthday attack."""
    client, keys = deploy_reviews(tmp_path / "d", "", "abc"), {}
    jobs = [forge(submit(tmp_path / "d"), **SECURE) for _ in "abc"]
    monkeypatch.setattr(Job, "id", "0" * 16)
    run, terms = jobs[0].runs[0], make_terms("abc").model_dump_json()
    for name, job in zip("abc", jobs, strict=True):
        approve(peer := client.with_name(name), job)
        keys[name] = parse_description(ask(peer, run, "query.secagg_keys", terms=terms))
    reply = ask(client, run, "query.secagg_shares", terms=terms, keys=json.dumps(keys))
    assert_refused(reply, ReleaseError, key="keys")


@pytest.mark.parametrize(
    "values",
    [
        {"ground_cost": [[0, 1]]},
        {"ground_cost": [[0, 1], [1e300, 0]]},
        {"class_names": list(map(str, range(10**5)))},
    ],
    ids=["missing-cost", "overflowing-cost", "classes"],
)
def test_public_data_that_fails_on_one_class_or_fills_the_memory_is_malformed(tmp_path, values):
    deploy_reviews(tmp_path / "d")
    with raises(DeployError, code="malformed_job"):
        Job.from_bytes(with_public(submit(tmp_path / "d"), **values))


@pytest.mark.parametrize(
    "tables",
    [
        {"release": {"num_bias_inputs": 10**10}},
        ROUNDS | {"algorithm": {"rounds": 10**12}},
        {"run": {"input_dir": "~nobody-at-all"}},
        {"teacher": {"override": [{"name": "x"}], "model": []}, "topics": [1]},
        {"privacy": {"mechanism": {"name": "dp-sgd", "noise_multiplier": 1, "steps": 10**400}}},
    ],
)
def test_absurd_settings_are_refused_without_breaking_the_review(tmp_path, tables):
    client = deploy_reviews(tmp_path / "d", AUTOMATIC)
    job = forge(submit(tmp_path / "d"), **tables)
    assert not receive_job(client, job.to_bytes())
    assert "refused" in codes(review_job(client, job.id))


def test_review_shows_releases_that_only_a_later_seed_asks_for(tmp_path):
    client = deploy_reviews(tmp_path / "d")
    queries = [f"suspect {index}" for index in range(777)]
    data = with_public(submit(tmp_path / "d", "seeds=[1, 0]"), transfer=queries, test=["a suspect"])
    lines = approve(client, job := Job.from_bytes(data))
    assert any("777 queries" in line for line in lines)
    assert_refused(ask(client, f"{job.id}/0", "predict_test"), ReleaseError, key="step")


def test_topic_job_does_not_serve_classifier_predictions(topic_deployment):
    client, job = topic_deployment / "clients/client-0", submit(topic_deployment)
    approve(client, job)
    public_id = fingerprint(job.public[0].transfer)
    keys = {"predict_transfer": "step", "train": "step", "topic_teacher": "vocabulary"}
    for step, key in keys.items():
        reply = ask(client, job.runs[0], step, transfer_id=public_id, inputs="")
        assert_refused(reply, ReleaseError, key=key)


@pytest.mark.parametrize(("count", "is_routine"), [(10, True), (5000, False)])
def test_expensive_training_needs_the_operator(tmp_path, count, is_routine):
    client = deploy_reviews(tmp_path / "d", f"{AUTOMATIC}allow = ['defaults', 'codistillation']")
    dp = {"privacy": {"mechanism": {"name": "dp-sgd", "noise_multiplier": 99, "steps": count}}}
    for tables in (dp, ROUNDS | {"algorithm": {"name": "consensus", "digest_epochs": count}}):
        job = forge(submit(tmp_path / "d"), **tables)
        assert receive_job(client, job.to_bytes()) == is_routine
        approve(client, job)


@pytest.mark.usefixtures("hard_labels")
def test_only_identical_releases_are_replayed(tmp_path, monkeypatch):
    monkeypatch.setattr(HardLabels, "apply", lambda self, probs, stream: probs)  # stay distinct
    client = deploy_reviews(tmp_path / "d", "mechanism = { name = 'hard-labels' }")

    def bias(estimator):
        settings = "method=[{name='knot', weights='bias'}]", f"release.bias_estimator={estimator}"
        run, public_id = offer(client, PUBLIC, *settings)
        return ask(client, run, "bias", transfer_id=public_id)[ARRAYS]["bias"].data

    mean, argmax, again = map(bias, ("mean", "argmax", "mean"))
    assert mean == again != argmax


def test_new_noisy_releases_stay_within_the_forecast(tmp_path):
    policy = "mechanism = { name = 'pate', num_teachers = 2, noise_scale = 1 }"
    client = deploy_reviews(tmp_path / "d", policy)

    def predict(stop):
        run, public_id = offer(client, PUBLIC)
        return ask(client, run, "predict_transfer", transfer_id=public_id, stop=stop)

    assert not read_refusal(predict(99))
    assert_refused(predict(98), BudgetError, code="unplanned")
    assert not read_refusal(predict(99))


def test_each_rounds_queries_are_answered_by_one_teacher(tmp_path):
    """Otherwise, n rounds would give n (n + 1) / 2 sets of predictions."""
    client = deploy_reviews(tmp_path / "d", "allow = ['defaults', 'codistillation']")
    job = submit(tmp_path / "d", "algorithm={name='consensus', rounds=2, samples_per_round=50}")
    approve(client, job)
    run = job.runs[0]
    fields = {"transfer_id": fingerprint(job.public[0].transfer), "start": 50, "stop": 100}
    ask(client, run, "train")
    early = ask(client, run, "predict_transfer", round_number=1, **fields)
    assert_refused(early, ReleaseError, key="row_range")
    send_labels(client, run, "consensus", 1, [[0.5, 0.5]] * 40)
    ask(client, run, "codistill", round_number=1)
    assert ARRAYS in ask(client, run, "predict_transfer", round_number=1, **fields)


@pytest.mark.parametrize("size", [90, 10**30])
def test_rounds_cannot_reach_beyond_the_transfer_set(tmp_path, size):
    client = deploy_reviews(tmp_path / "d")
    rounds = {"name": "consensus", "rounds": 3, "samples_per_round": size}
    with raises(DataError, key="algorithm.samples_per_round"):
        approve(client, forge(submit(tmp_path / "d"), algorithm=rounds))


@pytest.mark.parametrize("hidden_size", [0, 64])
def test_approval_warns_of_a_teacher_without_embeddings(tmp_path, hidden_size):
    client = deploy_reviews(tmp_path / "d")
    configure(client, teacher={"model": "bow", "hidden_size": hidden_size})
    lines = approve(client, submit(tmp_path / "d", "method=[{name='lelp'}]"))
    assert ("no_embeddings" in codes(lines)) == (not hidden_size)
