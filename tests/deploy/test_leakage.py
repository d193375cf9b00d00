"""A review attacks a job on the client's own data, and a policy can limit what it finds."""

from __future__ import annotations

import random

import pytest

from fedkd._utils.files import hash_directory
from fedkd.app.audit import trials
from fedkd.app.deploy.approval.decisions import approve_job, receive_job, review_job
from fedkd.data.types.text import Texts
from fedkd.errors import PolicyError
from fedkd.federation.protocol.job import Job
from tests.deploy import hospitals
from tests.deploy.federation import set_policy
from tests.deploy.jobs import approve, details, review, submit
from tests.deploy.reviews import DP_SGD, WORDS, configure, deploy_reviews, write_csv
from tests.errors import codes, raises

LIMIT = "approval = { automatic = true, max_membership_auc = 0.8 }\n"
CHOSEN = {"chosen-queries", "reference-model", "combined", "word-probes"}
FORGED = {"forged-generator", "forged-reference-model", "forged-combined"}
DRAWN = {"distilled-copy", "reference-model", *FORGED}
SYNTHETIC = "data={transfer={from='synthetic', max_samples=100}}"
SMALL_TEACHER = {"model": "bow", "num_features": 4096, "max_steps": 20}


@pytest.fixture(autouse=True)
def _one_trial(monkeypatch):
    monkeypatch.setattr(trials, "ENOUGH_CANDIDATES", trials.MIN_CANDIDATES)


def deploy(root, policy="", names="a"):
    """Return a client with random labels, which a teacher can only memorize."""
    client = deploy_reviews(root, policy, names)
    rng = random.Random(0)
    words = [f"w{index}" for index in range(400)]
    rows = [(" ".join(rng.sample(words, 12)), [*WORDS][index % 2]) for index in range(240)]
    write_csv(client / "private.csv", rows)
    configure(client, teacher=SMALL_TEACHER)
    return client


def found(lines):
    (line,) = (line for line in lines if getattr(line, "code", "") == "membership_auc")
    return line.details


def test_review_finds_memorized_records_and_leaves_no_trace(tmp_path):
    client = deploy(root := tmp_path / "d")
    receive_job(client, (job := submit(root)).to_bytes())
    before = hash_directory(client, "state")
    lines = review_job(client, job.id)
    assert found(lines)["low"] > 0.85 and set(found(lines)["attacks"]) == CHOSEN
    assert "tpr_not_estimable" in codes(lines)
    assert hash_directory(client, "state") == before
    assert "membership_auc" not in codes(review_job(client, job.id, attack=False))


def test_limit_binds_operator_and_standing_policy(tmp_path):
    client = deploy(root := tmp_path / "d", LIMIT)
    job = submit(root)
    assert not receive_job(client, job.to_bytes())
    with raises(PolicyError, key="approval.max_membership_auc", code="exposed"):
        approve(client, job)
    assert not (client / "state" / job.id / "0").exists()


def test_only_an_operators_command_attacks_the_data(tmp_path, monkeypatch):
    attacked = []
    monkeypatch.setattr("fedkd.app.deploy.approval.leakage._attack", attacked.append)
    client = deploy(root := tmp_path / "d", LIMIT)
    job = submit(root)
    assert not receive_job(client, job.to_bytes())
    assert not attacked
    review_job(client, job.id)
    assert attacked


@pytest.mark.slow
def test_job_that_reveals_nothing_is_within_the_limit(tmp_path):
    """All words are too rare to be learned, so this is also a control for the attacks."""
    policy = f"min_document_frequency = 1000\nallow = ['defaults', 'codistillation']\n{LIMIT}"
    client = deploy(root := tmp_path / "d", policy)
    approve(client)
    rounds = submit(root, "rounds={count=2, protocol='consensus'}")
    assert not receive_job(client, rounds.to_bytes())
    approve(client, rounds)


def test_harmless_first_seed_does_not_get_the_others_approved(tmp_path, monkeypatch):
    """Features are fitted to each seed's public texts, so useless ones hide the leak."""
    client = deploy(root := tmp_path / "d", f"allow = ['defaults', 'exact_statistics']\n{LIMIT}")
    job = submit(root, "privacy.statistics=[{name='class_sums'}]", "seeds=[0, 1]")
    decoy = job.public[0].model_copy(update={"transfer": Texts(["zz"] * 100)})
    job = Job(**job.model_dump() | {"public": {0: decoy, 1: job.public[1]}})
    assert not receive_job(client, job.to_bytes())
    with raises(PolicyError, key="seeds"):
        approve_job(client, job.id, automatic=True)
    # The limit does not rely on that rule.
    monkeypatch.setattr("fedkd.app.deploy.approval.decisions.job_scope", lambda *_, **__: None)
    with raises(PolicyError, code="needs_operator"):
        approve_job(client, job.id, automatic=True)


def test_limit_covers_a_generator_that_is_forged_after_the_approval(tmp_path):
    """The client declines the statistics, and 100 honest queries reveal little."""
    client = deploy(tmp_path / "d", LIMIT)
    lines = review(client, SYNTHETIC)
    aucs = found(lines)["attacks"]
    assert aucs["distilled-copy"] < 0.8 < max(aucs[name] for name in FORGED)
    assert details(lines, "refused", "key") == {"approval.max_membership_auc"}
    assert details(lines, "not_attacked", "gaps") == {()}


def test_small_client_is_not_estimable_and_cannot_pass_a_limit(tmp_path):
    client = deploy_reviews(tmp_path / "d", LIMIT)
    lines = review(client)
    assert "membership_not_estimable" in codes(lines)
    assert details(lines, "refused", "key") == {"approval.max_membership_auc"}


@pytest.mark.parametrize(
    ("policy", "overrides", "is_approved"),
    [
        (DP_SGD, (), True),
        ("", ("privacy={epsilon=1, mechanism.name='dp-sgd'}",), True),  # AUC of at most 0.73
        ("", ("privacy={epsilon=50, mechanism.name='dp-sgd'}",), False),
    ],
)
def test_approval_under_dp_never_attacks_the_data(
    tmp_path, monkeypatch, policy, overrides, is_approved
):
    monkeypatch.setattr("fedkd.app.deploy.approval.leakage._attack", pytest.fail)
    for client in (deploy(tmp_path / "x"), deploy_reviews(tmp_path / "y")):
        set_policy(client, policy + LIMIT)
        job = submit(client.parents[1], *overrides, "privacy.mechanism={name='dp-sgd', steps=2}")
        assert receive_job(client, job.to_bytes()) == is_approved
        assert not {"membership_auc", "membership_not_estimable"} & {
            *codes(review_job(client, job.id))
        }


@pytest.mark.parametrize(
    ("trust", "is_approved"), [("", False), ("max_unmasked_epsilon = 9", True)]
)
def test_limit_counts_on_the_peers_noise_only_with_consent(tmp_path, trust, is_approved):
    client = deploy_reviews(root := tmp_path / "d", f"{LIMIT}{trust}", "abcdefghij")
    job = submit(root, "privacy={epsilon=1.3, secure_aggregation=true}")  # AUC of at most 0.79
    assert receive_job(client, job.to_bytes()) == is_approved


@pytest.mark.slow
def test_regenerated_queries_rule_out_chosen_ones_but_not_attacks_on_statistics(tmp_path):
    policy = "allow = ['defaults', 'exact_statistics']\napproval.queries = 'synthetic'"
    client = deploy(tmp_path / "d", policy)
    both = found(review(client, SYNTHETIC))
    assert set(both["attacks"]) == {"class-sums", "counts", *DRAWN}
    alone = found(review(client, SYNTHETIC, "privacy.statistics_only=true"))
    assert set(alone["attacks"]) == {"class-sums", "counts"} and alone["low"] > 0.85


def test_review_attacks_table_statistics_and_predictions(tmp_path):
    client = hospitals.deploy(tmp_path) / "clients/a"
    statistics = {"class-sums", "counts", "second-moments"}
    assert set(found(review(client, "privacy.statistics_only=true"))["attacks"]) == statistics
    assert set(found(review(client))["attacks"]) == statistics | DRAWN


def test_review_names_a_teacher_that_cannot_read_the_inputs(tmp_path):
    client = hospitals.deploy(tmp_path) / "clients/a"
    configure(client, teacher={"model": "bow"})
    assert any("`teacher.model`" in line for line in review(client))


@pytest.mark.slow
@pytest.mark.parametrize("split_at", ["server", "client"])
def test_review_covers_embeddings_and_subclasses(tmp_path, split_at):
    client = deploy(tmp_path / "d", "allow = ['defaults', '-instance_weights']")
    configure(client, teacher=SMALL_TEACHER | {"hidden_size": 8})
    lines = review(client, f"method=[{{name='lelp', num_subclasses=2, split_at='{split_at}'}}]")
    assert "combined" in found(lines)["attacks"] and details(lines, "not_attacked", "gaps") == {()}


def test_review_attacks_word_counts_of_a_topic_job_and_names_the_rest(topic_deployment):
    lines = review(topic_deployment / "clients/client-0")
    assert set(found(lines)["attacks"]) == {"word-counts"}
    assert all(details(lines, "not_attacked", "gaps"))


@pytest.mark.slow
def test_review_says_that_it_attacks_the_contribution_and_not_the_secure_sum(tmp_path):
    client = deploy(tmp_path / "d", names="abc")
    order = [
        getattr(line, "code", "") for line in review(client, "privacy.secure_aggregation=true")
    ]
    assert order.index("membership_without_peers") < order.index("membership_auc")
