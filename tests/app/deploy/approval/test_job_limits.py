"""A job cannot add classes to the pinned ones, or demand any amount of memory and time."""

import tracemalloc

import numpy as np
import pytest

from fedkd.app.deploy.approval.cost import estimate_cost
from fedkd.app.deploy.approval.decisions import approve_job, receive_job, review_job
from fedkd.app.deploy.approval.job_plan import JobPlan
from fedkd.data.schema import DataSchema
from fedkd.data.types.image import Images
from fedkd.data.types.table import TableRows
from fedkd.errors import DeployError, PolicyError
from fedkd.federation.protocol.job import Job
from fedkd.models.spec import ModelSpec
from tests.app.deploy import hospitals
from tests.app.deploy.coordinator import FIXED_NOISE, ROUNDS, forge
from tests.app.deploy.federation import allow, set_policy
from tests.app.deploy.jobs import approve, details, submit
from tests.app.deploy.reviews import DP_SGD, WORDS, configure, deploy_reviews, reviews, write_csv
from tests.errors import raises

AUTOMATIC = "approval.automatic = true\n"
CONSENT = allow(
    "exact_statistics", "student_evaluation", "anchored_rounds", "validation", "codistillation"
)
MEMORY = "approval.max_memory_gb"
TIME = "approval.max_cpu_hours"
DATA = {"path": "private.csv", "num_samples": 50}
SYNTHETIC = {"transfer": {"from": "synthetic", "max_samples": 100_000}}


def with_public(job: Job, **values: object) -> Job:
    """Change a job's public data without any validation."""
    public = {seed: data.model_copy(update=values) for seed, data in job.public.items()}
    return Job.model_construct(**dict(job) | {"public": public})


def with_classes(client, job: Job, count: int) -> Job:
    """Add classes to a job, and let the client declare them."""
    names = (*WORDS, *map(str, range(count - len(WORDS))))
    configure(client, data=DATA | {"class_names": names})
    return with_public(job, class_names=names)


@pytest.fixture
def client(tmp_path):
    return deploy_reviews(tmp_path / "d", CONSENT + AUTOMATIC)


def assert_refused_for(client, job: Job, **fields) -> None:
    """Assert that the policy and the operator cannot approve a job, and nothing is prepared."""
    assert not receive_job(client, job.to_bytes())
    with raises(PolicyError, **fields) as caught:
        approve_job(client, job.id)
    assert caught.value.hint
    assert details(review_job(client, job.id), "refused", "key") == {fields["key"]}
    assert not (client / "state" / job.id / "0").exists()


def test_standing_policy_cannot_add_classes_to_the_declared_ones(client):
    job = submit(client.parents[1], "labels.keep=['bad', 'good', 'decoy']")
    assert not receive_job(client, job.to_bytes())
    with raises(PolicyError, key="data.class_names", code="new_classes"):
        approve_job(client, job.id, automatic=True)
    assert not (client / "state" / job.id / "0").exists()
    configure(client, data=DATA | {"class_names": [*WORDS, "decoy"]})  # It has no such sample.
    assert receive_job(client, job.to_bytes())


def test_copies_of_a_pinned_class_are_malformed(client):
    job = with_public(submit(client.parents[1]), class_names=("bad", "good", "good"))
    with raises(DeployError, code="malformed_job"):
        receive_job(client, job.to_bytes())


def test_client_without_pinned_classes_needs_its_operator_for_those_that_it_lacks(client):
    configure(client, data=DATA)
    write_csv(client / "private.csv", [row for row in reviews(80, "a") if row[1] == "bad"])
    job = submit(client.parents[1])
    assert not receive_job(client, job.to_bytes())
    assert details(review_job(client, job.id), "new_classes", "count") == {1}
    with raises(PolicyError, code="new_classes"):
        approve_job(client, job.id, automatic=True)
    approve(client, job)
    assert not JobPlan(client, submit(client.parents[1])).unknown_classes


@pytest.mark.slow
@pytest.mark.parametrize(
    ("num_classes", "tables", "key"),
    [
        (10_000, {"data": SYNTHETIC}, MEMORY),
        (2, {"student": {"hidden_size": 10**6}}, MEMORY),
        (2, {"student": {"num_features": 2**26, "hidden_size": 64}}, MEMORY),
        (2, {"student": {"model": "encoder", "name": "a/b", "eval_batch_tokens": 10**8}}, MEMORY),
        (2, {"method": [{"name": "lelp", "num_subclasses": 10**7}]}, MEMORY),
        (2, ROUNDS | {"algorithm": {"name": "consensus", "digest_epochs": 10**9}}, TIME),
    ],
    ids=["classes", "hidden-size", "hash-buckets", "batches", "subclasses", "epochs"],
)
def test_expensive_job_is_refused_even_by_the_operator(client, num_classes, tables, key):
    root = client.parents[1]
    job = submit(root, "data={transfer.from='synthetic'}") if num_classes > 2 else submit(root)
    assert_refused_for(client, with_classes(client, forge(job, **tables), num_classes), key=key)


@pytest.mark.slow
def test_rounds_and_seeds_multiply_the_time_until_the_operator_raises_the_limit(client):
    base = forge(submit(client.parents[1], "data={transfer.from='synthetic'}"), data=SYNTHETIC)

    def hours(num_seeds, num_rounds):
        job = forge(base, seeds=[*range(num_seeds)], algorithm={"rounds": num_rounds})
        job = Job(**job.model_dump() | {"public": dict.fromkeys(range(num_seeds), job.public[0])})
        return JobPlan(client, job).cost.cpu_hours

    one_seed = hours(1, 1000)
    assert 100 * one_seed > JobPlan(client, base).own_policy.approval.max_cpu_hours == 24
    set_policy(client, f"{CONSENT}{TIME} = {one_seed}")
    assert hours(2, 100) < one_seed
    with raises(PolicyError, key=TIME):
        hours(2, 1000)
    set_policy(client, f"{CONSENT}{TIME} = 1e6")
    assert hours(2, 1000) == pytest.approx(2 * one_seed)


def test_job_like_the_largest_benchmarks_is_within_the_default_limits(client):
    """CLINC150 has the most classes, and a bag of words is the largest default student."""
    overrides = "data={transfer={from='synthetic', max_samples=20000}}", "seeds=[0, 1, 2, 3, 4]"
    job = with_classes(client, submit(client.parents[1], *overrides), 150)
    configure(client, data=DATA | {"class_names": job.public[0].class_names, "num_samples": 50_000})
    cost = JobPlan(client, job).cost
    assert cost.memory_gb < 2.5 and cost.cpu_hours < 12


@pytest.mark.slow
@pytest.mark.parametrize(
    "column",
    [
        {"constraints": {"enum": [*map(str, range(100_000))]}},
        {"freeText": True, "vocabulary": [f"{index:01000}" for index in range(1000)]},
    ],
    ids=["categories", "long-words"],
)
def test_schema_is_refused_before_it_expands(tmp_path, column):
    client = hospitals.deploy(tmp_path) / "clients/a"
    job = submit(client.parents[1], "data.transfer.max_samples=8000")
    schema = DataSchema.from_dict({"fields": [{"name": "ward", **column}]})
    rows = TableRows.from_columns({"ward": []}, "", None, infer=False).apply(schema)[0]
    job = Job.from_bytes(with_public(job, transfer=rows, test=rows).to_bytes())
    tracemalloc.start()
    with raises(PolicyError, key=MEMORY):
        JobPlan(client, job)
    _, peak = tracemalloc.get_traced_memory()
    tracemalloc.stop()
    assert peak < 200e6


@pytest.mark.slow
def test_topic_job_cannot_ask_for_huge_sums(topic_deployment):
    client = topic_deployment / "clients/client-0"
    set_policy(client, "allow = ['defaults', 'cluster_sums']\napproval.max_memory_gb = 0.5")
    job = submit(topic_deployment)
    JobPlan(client, job)
    topics = {"student": {"num_topics": 1000}, "vocabulary": {"max_size": 16_000}}
    job = forge(job, topics=topics, algorithm=[{"name": "topic-clusters"}])
    assert_refused_for(client, job, key=MEMORY)


def test_cost_does_not_depend_on_the_number_of_records(client):
    set_policy(client, FIXED_NOISE)
    job = submit(client.parents[1])
    before = JobPlan(client, job).cost
    write_csv(client / "private.csv", reviews(41, "a"))
    assert JobPlan(client, job).cost == before


def test_standing_policy_approves_only_so_many_jobs_in_a_row(client):
    set_policy(client, f"{FIXED_NOISE}{AUTOMATIC}approval.max_automatic_jobs = 2")
    first = submit(client.parents[1])
    jobs = [Job(**first.model_dump() | {"submitted": str(index)}) for index in range(4)]
    assert [receive_job(client, job.to_bytes()) for job in jobs[:3]] == [True, True, False]
    with raises(PolicyError, key="approval.max_automatic_jobs"):
        approve_job(client, jobs[2].id, automatic=True)
    approve_job(client, jobs[2].id)
    assert receive_job(client, jobs[3].to_bytes())


@pytest.mark.parametrize(
    ("small", "large"),
    [
        ({"model": "cnn"}, {"channels": [10**5, 10**5]}),
        ({"model": "mlp"}, {"hidden_sizes": [1, 10**7]}),
    ],
    ids=["cnn", "mlp"],
)
def test_estimate_counts_the_layers_of_every_student(client, small, large):
    job = submit(client.parents[1])
    plan = JobPlan(client, job)
    if small["model"] == "cnn":
        images = Images.from_python(np.zeros((60, 28, 28), np.uint8), "images")
        job = with_public(job, transfer=images, test=images[:0])

    def memory_gb(student):
        scenario = plan.scenario.model_copy(update={"student": ModelSpec(**student)})
        return estimate_cost(client, job, scenario, plan.settings, plan.policy).memory_gb

    assert memory_gb(small) < 0.1 and memory_gb(small | large) > 4


@pytest.mark.slow
@pytest.mark.parametrize("key", ["batch_size", "eval_batch_tokens", "max_length"])
def test_batches_of_an_approved_transformer_count_toward_the_memory_limit(client, key, monkeypatch):
    job = submit(client.parents[1], "algorithm.name='anchored'", "algorithm.rounds=2")
    student = {"model": "transformer", "name": "some/checkpoint"}
    monkeypatch.setattr("fedkd.app.deploy.approval.decisions.check_student_loads", lambda *_: None)
    usual = forge(job, student=student)
    receive_job(client, usual.to_bytes())
    approve_job(client, usual.id)
    assert receive_job(client, forge(job, student=student | {"batch_size": 64}).to_bytes())
    with raises(PolicyError, key=MEMORY):
        JobPlan(client, forge(job, student=student | {key: 10**6}))


@pytest.mark.slow
@pytest.mark.parametrize(("policy", "allowed"), [("", 1), (DP_SGD, 2)])
def test_each_seed_counts_as_a_job_for_automatic_approval(tmp_path, policy, allowed):
    root = tmp_path / "seeds"
    client = deploy_reviews(root, f"{policy}[approval]\nautomatic = true\nmax_automatic_jobs = 2")
    assert not receive_job(client, submit(root, f"seeds={[*range(allowed + 1)]}").to_bytes())
    assert receive_job(client, submit(root, f"seeds={[*range(allowed)]}").to_bytes())
    if allowed == 2:
        assert not receive_job(client, submit(root).to_bytes())


def test_review_of_a_tiny_job_counts_the_memory_of_the_service(client):
    job = submit(client.parents[1])
    receive_job(client, job.to_bytes())
    (stated,) = details(review_job(client, job.id), "cost", "memory_gb")
    assert stated > 0.4 + JobPlan(client, job).cost.memory_gb  # An idle worker holds that much.
