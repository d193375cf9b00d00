"""Tests that planning detects invalid topic scenarios before training."""

from __future__ import annotations

import pytest

from fedkd.app.run.runner import run_scenario
from fedkd.app.run.task_type import get_task, make_plan
from fedkd.errors import FedkdError, QuorumError, ScenarioError
from fedkd.federation.run_directory import RunDirectory
from tests.errors import events, raises
from tests.topics.small_run import small_topics, small_word_queries

CLIENTS = ["client-0", "client-1", "client-2"]


@pytest.mark.parametrize(
    ("changes", "error"),
    [
        ({"topics": {"encoder": "lsa:900"}}, {"key": "topics.encoder"}),
        ({"topics": {"vocabulary": {"min_df": 9000}}}, {"code": "vocabulary_too_small"}),
        (
            {"topics": {"vocabulary": {"strategy": "public", "min_df": 195}}},
            {"code": "vocabulary_too_small"},
        ),
        ({"privacy": {"min_train_samples": 100_000}}, {"key": "privacy.min_train_samples"}),
        ({"privacy": {"secure_aggregation": True}}, {"key": "privacy.secure_aggregation"}),
        (
            {"data": {"source": "generated:topics", "transfer": {"from": "validation"}}},
            {"key": "data.transfer.from"},
        ),
        (
            {
                "clients": {"count": 2, "partition": {"by": "domain"}},
            },
            {"key": "clients.partition.by"},
        ),
    ],
)
@pytest.mark.slow
def test_plan_and_run_raise_the_same_error(tmp_path, changes, error):
    scenario = small_topics(tmp_path, **changes)
    assert get_task(scenario).name == "topics"
    for function in (make_plan, run_scenario):
        with raises(FedkdError, **error):
            function(scenario)


@pytest.mark.parametrize(
    ("topics", "plan_key", "client_key"),
    [
        (
            {"vocabulary": {"max_size": 10}, "teacher": {"num_topics": 12}},
            "topics.teacher.num_topics",
            "num_topics",
        ),
    ],
)
def test_plan_anticipates_client_refusals(tmp_path, topics, plan_key, client_key):
    scenario = small_topics(tmp_path, topics=topics)
    with raises(FedkdError, key=plan_key):
        make_plan(scenario)
    with raises(QuorumError, key="clients.quorum", value=0):
        run_scenario(scenario)
    refusals = events(RunDirectory(scenario.folder(0)), key=client_key)
    assert {event["client"] for event in refusals} == set(CLIENTS)


def test_plan_validates_every_seed_of_small_corpus(tmp_path):
    words = [3 * letter for letter in "abcdefghijk"]
    texts = (f"{words[n % 11]} {words[n * n % 11]} {words[(n // 5) % 11]}" for n in range(70))
    (tmp_path / "a.csv").write_text("text\n" + "\n".join(texts))
    topics = {"preprocessing": {"min_df": 1, "max_df": 1.0}, "encoder": "lsa:2"}
    topics["public_fraction"] = 0.4
    tables = {"data": {"source": str(tmp_path / "a.csv")}, "clients": {"count": 1}}

    def plan_errors(*seeds):
        try:
            make_plan(small_topics(tmp_path, topics=topics, seeds=seeds, **tables))
        except FedkdError as error:
            return [(e.key, e.code, e.value) for e in error.flatten()]
        return []

    errors = {seed: plan_errors(seed) for seed in range(9)}
    good = next(seed for seed in errors if not errors[seed])
    bad = next(seed for seed in errors if errors[seed])
    assert plan_errors(good, bad) == errors[bad]


def test_plan_rejects_test_set_without_in_vocabulary_words(tmp_path):
    words = [3 * letter for letter in "abcdefghijkl"]
    texts = (f"{words[n % 12]} {words[n * 5 % 12]} {words[n // 9]}" for n in range(90))
    (tmp_path / "train.csv").write_text("text\n" + "\n".join(texts) + "\nseldom\n")
    (tmp_path / "test.csv").write_text("text\nseldom\nseldom seldom\n")
    topics = {"preprocessing": {"min_df": 1}, "encoder": "lsa:2", "public_fraction": 0.4}
    tables = {"data": {"source": str(tmp_path)}, "clients": {"count": 1}}
    with raises(FedkdError, code="empty_test_documents"):
        make_plan(small_topics(tmp_path, topics=topics, **tables))


@pytest.mark.parametrize(
    ("vocabulary", "code", "details"),
    [
        ({"min_client_df": 9000}, "no_words_contributed", {"clients": CLIENTS}),
    ],
)
def test_plan_warns_about_restrictive_vocabulary_settings(tmp_path, vocabulary, code, details):
    warnings = make_plan(small_topics(tmp_path, topics={"vocabulary": vocabulary})).warnings
    assert [(w.code, w.details) for w in warnings] == [("document_queries", {}), (code, details)]
    assert [w.code for w in make_plan(small_topics(tmp_path)).warnings] == ["document_queries"]


@pytest.mark.parametrize(
    ("changes", "key"),
    [
        (
            {"topics": {"vocabulary": {"max_size": 10}, "student": {"num_topics": 11}}},
            "topics.vocabulary.max_size",
        ),
        ({"privacy": {"allow": ["test_metrics"]}}, "privacy.allow.predictions"),
        ({"privacy": {"max_bytes": 13_999}}, "privacy.max_bytes"),
    ],
)
def test_plan_rejects_privacy_policy_limits_that_the_run_would_exceed(tmp_path, changes, key):
    with raises(FedkdError, key=key):
        make_plan(small_topics(tmp_path, **changes))


@pytest.mark.parametrize(
    ("build", "transfer", "fraction", "key"),
    [
        (small_topics, {}, None, "topics.public_fraction"),
        (small_topics, {"max_samples": 200}, None, "topics.public_fraction"),
        (small_word_queries, {"from": "train"}, None, "topics.public_fraction"),
        (small_word_queries, {"max_samples": 201}, 0.1, "data.transfer.max_samples"),
    ],
)
def test_no_more_documents_become_public_than_declared(tmp_path, build, transfer, fraction, key):
    data = {"source": "generated:topics", "transfer": transfer}
    scenario = build(tmp_path, data=data, topics={"public_fraction": fraction})
    for function in (make_plan, run_scenario):
        with raises(ScenarioError, key=key):
            function(scenario)
