"""Releases that no honest client would send are rejected with a reason, and the round goes on."""

from __future__ import annotations

from dataclasses import replace

import numpy as np
import pytest

from clients.topics.client import TopicClient
from fedkd._utils.files import read_json
from fedkd.errors import ReleaseError
from fedkd.experiment.runner import run_scenario
from fedkd.protocol.release import Release
from fedkd.topics.method import TopicQuery
from fedkd.topics.model.network import build_network
from fedkd.topics.protocol.predictions import predict_for_query
from fedkd.topics.protocol.release import (
    ExpectedRelease,
    check_evaluation_metrics,
    check_predictions,
    check_summary,
    check_training_metrics,
    check_word_counts,
)
from fedkd.topics.protocol.vocabulary import pack_words
from tests.topics.small_run import small_topics
from tests.topics.small_topics import TOPICS, WORDS, documents, shape

DOCUMENTS = 30
DUE = ExpectedRelease("public", "vocabulary", WORDS, TOPICS, top_k=8)


def changed(release: Release, **changes) -> Release:
    """Return a release with some of its arrays replaced by functions of them."""
    arrays = {name: change(release.arrays[name]) for name, change in changes.items()}
    return replace(release, arrays=release.arrays | arrays)


@pytest.fixture(scope="module")
def honest() -> tuple[Release, Release]:
    """The summary and the answers of a teacher."""
    network, query = build_network(shape(), 0), TopicQuery(temperature=2.0, soft_label="bn")
    summary, rows, _ = predict_for_query(
        network, documents(DOCUMENTS), query, samples=1, top_k=DUE.top_k, seed=0
    )
    return tuple(
        Release(kind, arrays, DUE.transfer_id, DUE.label_id, (0, DOCUMENTS))
        for kind, arrays in (("statistic", summary), ("topics", rows))
    )


@pytest.mark.parametrize(
    ("changes", "reason"),
    [
        ({"top_words": lambda a: np.concatenate([a[:, :1], a[:, :-1]], axis=1)}, "twice"),
        ({"top_words": lambda a: a + WORDS}, "top_words"),
        ({"background": lambda a: -a}, "simplex"),
        ({"mass": lambda a: a[:-1]}, "float32"),
    ],
)
def test_spoilt_summaries_are_rejected(honest, changes, reason):
    check_summary(honest[0], DUE, DOCUMENTS)
    with pytest.raises(ReleaseError, match=reason):
        check_summary(changed(honest[0], **changes), DUE, DOCUMENTS)


@pytest.mark.parametrize(
    ("changes", "reason"),
    [
        ({"range": lambda a: np.full_like(a, 60_000)}, "range=60000"),
        ({"range": lambda a: -a}, "range"),
        ({"log_variance": lambda a: a + 40}, "log_variance"),
        ({"mean": lambda a: np.full_like(a, np.nan)}, "finite"),
        ({"mean": lambda a: a[:, :-1]}, "float16"),
        ({"ids": lambda a: a[:, ::-1]}, "rise"),
        ({"codes": lambda a: a.astype(np.int64)}, "uint8"),
    ],
)
def test_spoilt_answers_are_rejected(honest, changes, reason):
    check_predictions(honest[1], DUE, (0, DOCUMENTS))
    with pytest.raises(ReleaseError, match=reason):
        check_predictions(changed(honest[1], **changes), DUE, (0, DOCUMENTS))


def test_answers_to_another_request_are_rejected(honest):
    for name, value in (
        ("label_id", "0" * 64),
        ("transfer_id", "0" * 64),
        ("row_range", (0, 5)),
        ("kind", "statistic"),
    ):
        with pytest.raises(ReleaseError, match=name):
            check_predictions(replace(honest[1], **{name: value}), DUE, (0, DOCUMENTS))


@pytest.mark.parametrize(
    ("words", "counts", "reason"),
    [
        (("same", "same"), [9, 9], "2 different"),
        (("one",), [9, 9], "2 different"),
        (("clear\x1b[2Jscreen",), [9], "control characters"),
        (("two words",), [9], "blanks"),
        (("one",), [0], "smallest count=0"),
    ],
)
def test_spoilt_word_counts_are_rejected(words, counts, reason):
    arrays = {"words": pack_words(words), "frequencies": np.array(counts, np.uint32)}
    with pytest.raises(ReleaseError, match=reason):
        check_word_counts(Release("statistic", arrays, "t", "l", (0, 0)), "t", "l")


@pytest.mark.parametrize("counts", [np.array(3, np.uint32), np.array([3])])
def test_word_counts_of_another_form_are_rejected(counts):
    arrays = {"words": pack_words(("one",)), "frequencies": counts}
    with pytest.raises(ReleaseError, match="frequencies"):
        check_word_counts(Release("statistic", arrays, "t", "l", (0, 0)), "t", "l")


@pytest.mark.parametrize(
    "wrong",
    [
        {"num_topics": 1.0},
        {"num_topics": 41.0},
        {"num_topics": 2.5},
        {"num_topics": 1e9},
        {"num_samples": float("inf")},
        {"vocab_size": -1.0},
        {"num_empty_docs": float("nan")},
    ],
)
def test_figures_of_training_are_whole_and_finite(wrong):
    figures = {
        "num_samples": 9.0,
        "num_topics": 4.0,
        "vocab_size": 40.0,
        "num_empty_docs": 0.0,
        "kl": 1.5,
    }
    check_training_metrics(figures, 40)
    with pytest.raises(ReleaseError, match=next(iter(wrong))):
        check_training_metrics(figures | wrong, 40)


@pytest.mark.parametrize(
    "wrong",
    [
        {"log_likelihood": float("-inf"), "num_tokens": 3.0},
        {"log_likelihood": -1e9, "num_tokens": 3.0},
        {"log_likelihood": 0.5, "num_tokens": 3.0},
        {"local_num_tokens": 3.0},
        {"upload_kl": float("nan")},
    ],
)
def test_figures_of_evaluation_are_those_of_a_model(wrong):
    check_evaluation_metrics({"log_likelihood": -20.0, "num_tokens": 3.0, "upload_kl": 0.1})
    check_evaluation_metrics({})
    with pytest.raises(ReleaseError):
        check_evaluation_metrics(wrong)


HOSTILE = {  # which client spoils which of its answers, how, and what the server says of it
    "client-2": (
        "release_word_counts",
        lambda r: changed(r, frequencies=lambda a: a * 0),
        "count=0",
    ),
    "client-3": ("train", lambda figures: figures | {"num_topics": 10**9}, "topics=1000000000"),
    "client-4": ("release_summary", lambda r: changed(r, background=lambda a: -a), "simplex"),
    "client-5": ("release_predictions", lambda r: changed(r, mean=lambda a: a[:, :-1]), "float16"),
    "client-1": ("evaluate", lambda figures: figures | {"log_likelihood": 1.0}, "log_likelihood"),
}


def test_hostile_clients_are_left_out_and_the_round_goes_on(tmp_path, monkeypatch):
    def spoilt(step):
        honest = getattr(TopicClient, step)

        def handler(client, fields):
            reply = honest(client, fields)
            stage, spoil, _ = HOSTILE.get(client.client.config.name, ("", None, ""))
            return spoil(reply) if stage == step else reply

        return handler

    for step in {step for step, _, _ in HOSTILE.values()}:
        monkeypatch.setattr(TopicClient, step, spoilt(step))
    scenario = small_topics(
        tmp_path,
        clients={"count": 6, "quorum": 2, "partition": {"by": "iid"}},
        run={"output_dir": str(tmp_path), "chunk_size": 200, "max_retries": 0},
    )
    folder = run_scenario(scenario).seeds[0]
    reasons = {e["client"]: e["reason"] for e in folder.records("events") if "reason" in e}
    for client, (_, _, reason) in HOSTILE.items():
        assert reason in reasons[client], (client, reasons[client])
    references = read_json(folder.result)["baselines"]
    assert set(references) == {"teacher/client-0", "teacher/client-1"}
    assert "perplexity" not in references["teacher/client-1"]


@pytest.mark.slow
def test_a_client_cannot_push_out_a_word_by_boasting(tmp_path, monkeypatch):
    """A count beyond its documents would put everybody's word over ``vocabulary.max_df``."""
    topics = {"vocabulary": {"max_df": 0.9}}
    vocabulary = []
    for out in ("plain", "loud"):
        folder = run_scenario(small_topics(tmp_path / out, topics=dict(topics))).seeds[0]
        vocabulary.append(read_json(folder.topics_checkpoint(0))["vocabulary"])
        honest = TopicClient.release_word_counts

        def boast(client, fields, honest=honest):
            release = honest(client, fields)
            loud = client.client.config.name == "client-1"
            return changed(release, frequencies=lambda a: a * 0 + 10**9) if loud else release

        monkeypatch.setattr(TopicClient, "release_word_counts", boast)
    assert vocabulary[0] == vocabulary[1]
