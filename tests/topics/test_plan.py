"""The plan refuses what a run of topic models would refuse before its first message."""

from __future__ import annotations

import re

import pytest

from fedkd.errors import FedkdError
from fedkd.experiment.runner import run_scenario
from fedkd.task import get_task, make_plan
from tests.topics.small_run import small_topics


@pytest.mark.parametrize(
    ("changes", "message"),
    [
        ({"topics": {"encoder": "lsa:900"}}, "topics.encoder='lsa:900'"),
        ({"topics": {"vocabulary": {"min_df": 9000}}}, "agreed words=0 to be at least"),
        (
            {"topics": {"vocabulary": {"strategy": "public", "min_df": 195}}},
            "be at least .* Try .*a larger topics.public_fraction",
        ),
        (
            {"topics": {"vocabulary": {"strategy": "public", "epsilon": 1, "min_df": 9000}}},
            "words=0 to be",
        ),
        (
            {"topics": {"vocabulary": {"epsilon": 1, "delta": 0.5}}},
            r"topics\.vocabulary\.delta=0\.5",
        ),
        (
            {
                "topics": {
                    "vocabulary": {"max_size": 10},
                    "teacher": {"num_topics": 12, "epochs": 1},
                }
            },
            r"words of its own=(9|10) to be at least num_topics=12",
        ),
        (
            {"privacy": {"vocabulary_epsilon": 1}},
            r"topics\.vocabulary\.epsilon=None to be given under",
        ),
        ({"privacy": {"min_train_samples": 100_000}}, "min_train_samples=100000"),
        ({"privacy": {"secure_aggregation": True}}, r"privacy\.secure_aggregation"),
        (
            {"privacy": {"epsilon": 3}},
            r"privacy\.epsilon=3.0 to be absent .* Try vocabulary_epsilon",
        ),
        (
            {"data": {"source": "generated:topics", "max_samples": 90}},
            r"data\.max_samples=90 to be absent",
        ),
        (
            {"data": {"source": "generated:topics", "transfer": {"from": "validation"}}},
            r"data\.transfer\.from='validation' to be absent",
        ),
        (
            {
                "data": {"source": "generated:topics", "domain_column": "domain"},
                "clients": {"count": 2, "partition": {"by": "domain"}},
            },
            "documents have no domain",
        ),
    ],
)
def test_plan_and_run_refuse_alike(tmp_path, changes, message):
    scenario = small_topics(tmp_path, **changes)
    assert get_task(scenario).name == "topics"
    for work in (make_plan, run_scenario):
        with pytest.raises(FedkdError, match=message):
            work(scenario)


def test_every_seed_must_leave_enough_of_a_small_corpus(tmp_path):
    words = [3 * letter for letter in "abcdefghijk"]
    texts = (f"{words[n % 11]} {words[n * n % 11]} {words[(n // 5) % 11]}" for n in range(70))
    (tmp_path / "a.csv").write_text("text\n" + "\n".join(texts))
    topics = {"preprocessing": {"min_df": 1, "max_df": 1.0}, "encoder": "lsa:2"}
    tables = {"data": {"source": str(tmp_path / "a.csv")}, "clients": {"count": 1}}

    def refuses(*seeds):
        try:
            make_plan(small_topics(tmp_path, topics=topics, seeds=seeds, **tables))
        except FedkdError as error:
            return str(error)
        return ""

    alone = {seed: refuses(seed) for seed in range(9)}
    good = next(seed for seed, told in alone.items() if not told)
    bad = next(seed for seed, told in alone.items() if told)
    assert refuses(good, bad) == f"{alone[bad]} This happens with seed {bad}."


def test_held_out_documents_need_words_that_are_agreed_on(tmp_path):
    words = [3 * letter for letter in "abcdefghijkl"]
    texts = (f"{words[n % 12]} {words[n * 5 % 12]} {words[n // 9]}" for n in range(90))
    (tmp_path / "train.csv").write_text("text\n" + "\n".join(texts) + "\nseldom\n")
    (tmp_path / "test.csv").write_text("text\nseldom\nseldom seldom\n")
    topics = {"preprocessing": {"min_df": 1}, "encoder": "lsa:2"}
    tables = {"data": {"source": str(tmp_path)}, "clients": {"count": 1}}
    with pytest.raises(FedkdError, match="words of held-out documents"):
        make_plan(small_topics(tmp_path, topics=topics, **tables))


@pytest.mark.parametrize(
    ("vocabulary", "message"),
    [
        (
            {"min_client_df": 9000},
            "client-0, client-1, client-2 would tell no word .* none is in 9000",
        ),
        ({"epsilon": 0.01}, "client-0, client-1, client-2 would tell no word .* larger epsilon"),
        ({"epsilon": 500, "min_df": 9000}, "may end where the clients agree on words: .* words=0"),
    ],
)
def test_the_plan_tells_whose_words_nobody_will_agree_on(tmp_path, vocabulary, message):
    warnings = make_plan(small_topics(tmp_path, topics={"vocabulary": vocabulary})).warnings
    assert re.search(message, " ".join(warnings))
    assert not make_plan(small_topics(tmp_path)).warnings


@pytest.mark.parametrize(
    ("changes", "message"),
    [
        (
            {"topics": {"vocabulary": {"max_size": 10}, "student": {"num_topics": 11}}},
            "at least num_topics=11",
        ),
        ({"privacy": {"allowed_requests": ["describe", "train"]}}, "to hold 'predict_transfer'"),
        (
            {
                "privacy": {"allowed_requests": ["describe", "train", "predict_transfer"]},
                "data": {"source": "generated:topics", "transfer": {"delivery": "server"}},
            },
            "to hold 'send_public_data'",
        ),
        ({"privacy": {"max_bytes": 9000}}, "max_bytes=9000 to be at least 14000"),
        (
            {"privacy": {"vocabulary_epsilon": 1}, "topics": {"vocabulary": {"epsilon": 2}}},
            r"vocabulary_epsilon=1\.0 to be at least 2",
        ),
    ],
)
def test_the_plan_refuses_what_no_client_would_answer(tmp_path, changes, message):
    with pytest.raises(FedkdError, match=message):
        make_plan(small_topics(tmp_path, **changes))
