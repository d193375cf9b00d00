"""Tests for the server's validation of topic releases from malicious clients."""

from __future__ import annotations

from dataclasses import replace

import numpy as np
import pytest

from clients.step_runner import _release_outputs
from clients.teachers.topic_client import TopicClient
from fedkd._utils.files import read_json
from fedkd.app.run.runner import run_scenario
from fedkd.errors import ReleaseError
from fedkd.federation.protocol.messages import metrics_content, parse_metrics
from fedkd.federation.protocol.release import Release
from fedkd.federation.protocol.topic_encoding import pack_words
from fedkd.federation.releases.topics import TopicOutputs, TopicSummary, WordCounts
from fedkd.federation.topics.metrics import check_evaluation_metrics, check_training_metrics
from fedkd.federation.topics.topic_predictions import predict_for_query
from fedkd.topics.method import TopicQuery
from fedkd.topics.model.network import build_network
from tests.errors import events, raises
from tests.topics.small_run import small_topics
from tests.topics.synthetic import NUM_TOPICS, VOCAB_SIZE, make_architecture, make_documents

NUM_DOCS = 30
TOP_K = 8
HEADER = "public", "vocabulary", (0, NUM_DOCS)
SUMMARY = TopicSummary(vocab_size=VOCAB_SIZE, num_topics=NUM_TOPICS)
OUTPUTS = TopicOutputs.of(VOCAB_SIZE, NUM_TOPICS, TOP_K)


def map_arrays(release: Release, **changes) -> Release:
    """Return a copy of a release with the given functions applied to the named arrays."""
    arrays = {name: change(release.arrays[name]) for name, change in changes.items()}
    return replace(release, arrays=release.arrays | arrays)


@pytest.fixture(scope="module")
def releases() -> tuple[Release, Release]:
    """Return a teacher's valid summary and prediction releases."""
    network, query = (
        build_network(make_architecture(), 0),
        TopicQuery(temperature=2.0, soft_label="bn"),
    )
    summary, predictions = predict_for_query(
        network, make_documents(NUM_DOCS), query, samples=1, top_k=TOP_K, seed=0
    )
    return tuple(
        Release(kind, arrays, *HEADER)
        for kind, arrays in (("topic_summary", summary), ("topics", predictions))
    )


@pytest.mark.parametrize(
    ("changes", "key", "code"),
    [
        (
            {"top_words": lambda a: np.concatenate([a[:, :1], a[:, :-1]], axis=1)},
            "top_words",
            "duplicate_word",
        ),
        ({"top_words": lambda a: a + VOCAB_SIZE}, "top_words", None),
        ({"background": lambda a: -a}, "background", None),
        ({"mass": lambda a: a[:-1]}, "mass.shape", None),
    ],
)
def test_invalid_topic_summary_is_rejected(releases, changes, key, code):
    SUMMARY.check(releases[0], *HEADER)
    with raises(ReleaseError, key=key, code=code):
        SUMMARY.check(map_arrays(releases[0], **changes), *HEADER)


@pytest.mark.parametrize(
    ("key", "corrupt"),
    [
        ("range", lambda a: np.full_like(a, 60_000)),
        ("range", lambda a: -a),
        ("log_variance", lambda a: a + 40),
        ("mean", lambda a: np.full_like(a, np.nan)),
        ("mean.shape", lambda a: a[:, :-1]),
        ("ids", lambda a: a[:, ::-1]),
        ("codes.dtype", lambda a: a.astype(np.int64)),
    ],
)
def test_invalid_topic_predictions_are_rejected(releases, key, corrupt):
    OUTPUTS.check(releases[1], *HEADER)
    with raises(ReleaseError, key=key):
        OUTPUTS.check(map_arrays(releases[1], **{key.partition(".")[0]: corrupt}), *HEADER)


def test_predictions_with_mismatched_header_are_rejected(releases):
    for name, value in (
        ("label_id", "0" * 64),
        ("transfer_id", "0" * 64),
        ("row_range", (0, 5)),
        ("kind", "topic_summary"),
    ):
        with raises(ReleaseError, key=name):
            OUTPUTS.check(replace(releases[1], **{name: value}), *HEADER)


@pytest.mark.parametrize(
    ("words", "counts", "key", "code"),
    [
        (("same", "same"), [9, 9], "words", None),
        (("one",), [9, 9], "words", None),
        (("clear\x1b[2Jscreen",), [9], "words", "malformed_word"),
        (("two words",), [9], "words", "malformed_word"),
        (("one",), [0], "frequencies", None),
    ],
)
def test_invalid_word_counts_are_rejected(words, counts, key, code):
    arrays = {"words": pack_words(words), "frequencies": np.array(counts, np.uint32)}
    with raises(ReleaseError, key=key, code=code):
        WordCounts().check(Release("word_counts", arrays, "t", "l", (0, 0)), "t", "l", (0, 0))


@pytest.mark.parametrize(("counts", "key"), [(np.uint32(3), "shape"), (np.array([3]), "dtype")])
def test_word_counts_with_wrong_shape_or_dtype_are_rejected(counts, key):
    arrays = {"words": pack_words(("one",)), "frequencies": counts}
    with raises(ReleaseError, key=f"frequencies.{key}"):
        WordCounts().check(Release("word_counts", arrays, "t", "l", (0, 0)), "t", "l", (0, 0))


@pytest.mark.parametrize(
    "invalid",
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
def test_invalid_training_metrics_are_rejected(invalid):
    metrics = {
        "num_samples": 9.0,
        "num_topics": 4.0,
        "vocab_size": 40.0,
        "num_empty_docs": 0.0,
        "kl": 1.5,
    }
    check_training_metrics(metrics, 40)
    ((name, value),) = invalid.items()
    error = {"key": name} if np.isfinite(value) else {"key": "metrics", "value": [name]}
    with raises(ReleaseError, **error):
        check_training_metrics(metrics | invalid, 40)


@pytest.mark.parametrize(
    "invalid",
    [
        {"log_likelihood": float("-inf"), "num_tokens": 3.0},
        {"log_likelihood": -1e9, "num_tokens": 3.0},
        {"log_likelihood": 0.5, "num_tokens": 3.0},
        {"local_num_tokens": 3.0},
        {"upload_kl": float("nan")},
    ],
)
def test_invalid_evaluation_metrics_are_rejected(invalid):
    check_evaluation_metrics({"log_likelihood": -20.0, "num_tokens": 3.0, "upload_kl": 0.1})
    check_evaluation_metrics({})
    with pytest.raises(ReleaseError):
        check_evaluation_metrics(invalid)


HOSTILE = {  # client: (step to corrupt, corruption, key of the server's error)
    "client-2": (
        "word_counts",
        lambda r: map_arrays(r, frequencies=lambda a: a * 0),
        "frequencies",
    ),
    "client-3": ("train", lambda metrics: metrics | {"num_topics": 10**9}, "num_topics"),
    "client-4": ("topic_summary", lambda r: map_arrays(r, background=lambda a: -a), "background"),
    "client-5": (
        "topics",
        lambda r: map_arrays(r, mean=lambda a: a[:, :-1]),
        "mean.shape",
    ),
    "client-1": ("evaluate", lambda metrics: metrics | {"log_likelihood": 1.0}, "log_likelihood"),
}


def test_round_completes_without_malicious_clients(tmp_path, monkeypatch):
    def corrupted(site, fields):
        reply = _release_outputs(site, fields)
        step, corrupt, _ = HOSTILE.get(site.client.config.name, ("", None, ""))
        if step != site.step.name:
            return reply
        if isinstance(reply, Release):
            return corrupt(reply)
        return metrics_content(corrupt(parse_metrics(reply)))

    monkeypatch.setattr("clients.declarations.check_layout", lambda *_: None)  # They skip it.
    monkeypatch.setattr("clients.step_runner._release_outputs", corrupted)
    scenario = small_topics(
        tmp_path,
        clients={"count": 6, "quorum": 2, "partition": {"by": "iid"}},
        run={"output_dir": str(tmp_path), "chunk_size": 200, "max_retries": 0},
    )
    folder = run_scenario(scenario).seeds[0]
    for client, (_, _, key) in HOSTILE.items():
        assert events(folder, client=client, error="ReleaseError", key=key), client
    baselines = read_json(folder.result)["baselines"]
    assert set(baselines) == {"teacher/client-0", "teacher/client-1"}
    assert "perplexity" not in baselines["teacher/client-1"]


@pytest.mark.slow
def test_inflated_word_counts_do_not_change_vocabulary(tmp_path, monkeypatch):
    """Without clipping, one client could push shared words above the number of documents."""
    vocabulary = []
    for out in ("honest", "inflated"):
        folder = run_scenario(small_topics(tmp_path / out)).seeds[0]
        vocabulary.append(read_json(folder.topics_checkpoint(0))["vocabulary"])
        original = TopicClient.count_words

        def inflate(client, original=original):
            arrays = original(client)
            malicious = client.client.config.name == "client-1"
            return (
                arrays | {"frequencies": arrays["frequencies"] * 0 + 10**9} if malicious else arrays
            )

        monkeypatch.setattr(TopicClient, "count_words", inflate)
    assert vocabulary[0] == vocabulary[1]
