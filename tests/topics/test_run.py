"""End-to-end tests of a topic run's messages, files and results."""

from __future__ import annotations

import numpy as np
import pytest

from fedkd._utils.files import read_arrays, read_json, read_jsonl, read_rows
from fedkd.app.report.topics.topic_summary import print_topic_table
from fedkd.app.run.runner import run_scenario
from fedkd.app.scenario.load import load_scenario
from fedkd.federation._flower.serde import decode_content
from fedkd.federation.protocol.topic_encoding import unpack_words
from fedkd.topics.model.files import load_topic_model
from tests.topics.small_run import small_topics
from tests.wire import expand_bytes

REPLIES = {
    "query.describe": {"description"},
    "word_counts": {"release.arrays", "release.metadata"},
    "train.send": {"metrics"},
    "train": {"metrics"},
    "topic_summary": {"release.arrays", "release.metadata"},
    "topics": {"release.arrays", "release.metadata"},
    "evaluate": {"metrics"},
}
ARRAYS = {
    ("word_counts", frozenset({"words", "frequencies"})),
    ("topic_summary", frozenset({"background", "top_words", "mass"})),
    ("topics", frozenset({"mean", "log_variance", "ids", "codes", "range"})),
}


@pytest.fixture(scope="module")
def folder(recorded):
    return recorded.run.seeds[0]


def test_clients_send_only_expected_records_and_no_private_text(recorded, folder):
    arrays = set()
    texts = {t for p in folder.clients.iterdir() for t in read_rows(p / "private.jsonl")["text"]}
    for direction, kind, data in recorded.messages:
        if direction == "down":
            continue
        content = decode_content(data)
        assert set(content) == REPLIES[kind], kind
        expanded = expand_bytes(data)
        assert not any(text.encode() in expanded for text in texts)
        if "release.arrays" in content:
            names = frozenset(content.array_records["release.arrays"])
            arrays.add((content.config_records["release.metadata"]["kind"], names))
    assert arrays == ARRAYS


def test_rare_private_words_are_not_released(folder):
    for client in folder.clients.iterdir():
        texts = [text.split() for text in read_rows(client / "private.jsonl")["text"]]
        name = read_json(client / "client.json")["name"]
        words = unpack_words(read_arrays(folder.transfer_predictions / name / "words.npz")["words"])
        assert words and all(sum(word in text for text in texts) >= 5 for word in words)


def test_clients_share_vocabulary_and_ledgers_match(folder):
    vocabulary = read_json(folder.result)["hashes"]["vocabulary"]
    for client in folder.clients.iterdir():
        assert [f.name for f in (client / "topics").iterdir()] == [f"{vocabulary[:12]}-0"]
    entries = [e for p in folder.clients.iterdir() for e in read_jsonl(p / "ledger.jsonl")]
    server, clients = (
        {(e["client"], e["request"], e["sha256"]) for e in ledger}
        for ledger in (folder.records("ledger"), entries)
    )
    assert server == clients
    # Per client: description, word counts, vocabulary, training, summary, two chunks, evaluation.
    assert len(clients) == 3 * 8


def test_result_has_metrics_for_every_model(folder):
    result = read_json(folder.result)
    assert set(result["methods"]) == {
        "topics/size",
        "student-alone",
        "topics/size/soft/w2-0.1",
        "topics/size/unbalanced/w2-0.1",
        "topics/size/uniform",
        "topics/size/shuffled",
    }
    assert {"lda", "centralized", "teacher/client-0"} <= set(result["baselines"])
    for name, model in (result["methods"] | result["baselines"]).items():
        assert -1 <= model["npmi"] <= 1 and model["perplexity"] > 1, name
        assert len(model["topics"]) == len(model["npmi_by_topic"])
    assert len(set(result["hashes"]["student"].values())) == len(result["methods"])
    losses = result["methods"]["topics/size/unbalanced/w2-0.1"]["loss"]
    assert set(losses) == {"reconstruction", "kl", "cross_entropy", "transport"}
    assert "transport" in result["methods"]["topics/size/soft/w2-0.1"]["loss"]


def test_parameter_count_includes_text_encoder(recorded, folder):
    result = read_json(folder.result)
    counts = result["methods"]["topics/size"]["parameters"]
    public = read_rows(folder.public / "transfer.jsonl")["text"]
    # LSA stores an IDF weight and 16 components for each word in the public documents.
    encoder = 17 * len({word for text in public for word in text.split()})
    assert counts["with_encoder"] == counts["built"] + encoder
    lda = result["baselines"]["lda"]["parameters"]
    assert lda["with_encoder"] == lda["built"]
    assert f"{counts['with_encoder']:,}" in recorded.run.report.read_text("utf-8")


def test_terminal_table_lists_every_model(recorded, folder, capsys):
    result = read_json(folder.result)
    print_topic_table(recorded.run.folder)
    printed = capsys.readouterr().out
    assert all(f"\n{name}  " in printed for name in result["methods"] | result["baselines"])
    assert read_json(recorded.run.folder / "summary.json")["paired"]["baseline"] == "topics/size"


def test_completed_run_is_not_recomputed(folder):
    before = folder.result.stat().st_mtime_ns
    run_scenario(load_scenario(folder.scenario))
    assert folder.result.stat().st_mtime_ns == before


def test_centralized_mode_trains_teacher_and_student_on_all_documents(tmp_path):
    scenario = small_topics(
        tmp_path,
        data={"source": "generated:topics"},
        clients={"count": 1},
        topics={
            "centralized": True,
            "vocabulary": {"strategy": "union", "min_client_df": 1},
            "student": {"num_topics": 6, "hidden_sizes": "vocabulary", "epochs": 2},
        },
        method=[
            {
                "name": "topics",
                "latent_weight": 1.0,
                "standardize": False,
            }
        ],
    )
    folder = run_scenario(scenario).seeds[0]
    result = read_json(folder.result)
    assert result["num_transfer"] == result["clients"]["client-0"]["num_samples"] == 2000
    network, words = load_topic_model(folder.root / "student")
    assert network.config.hidden_sizes == (len(words),)


def test_student_without_distillation_adds_no_teacher_query(tmp_path):
    methods = [{"name": "topics", "temperature": 1.0}, {"name": "topics", "alpha": 0.0}]
    data = {"source": "generated:topics", "transfer": {"from": "train", "max_samples": 200}}
    upload = {"upload": {"top_k": "all"}}
    folder = run_scenario(small_topics(tmp_path, method=methods, data=data, topics=upload)).seeds[0]
    names = {
        file.name.rsplit("-", 1)[0] for file in folder.transfer_predictions.glob("*/round-*.npz")
    }
    assert names == {"round-0-bn-1"}
    arrays = read_arrays(next(folder.transfer_predictions.glob("*/round-0-bn-1-000000000.npz")))
    assert set(arrays) == {"mean", "log_variance", "words"}
    matches = read_json(folder.root / "topics.json")["matches"]
    assert set(matches) == {"topics/size", "student-alone"}
    assert np.shape(matches["student-alone"]["client-0"]["similarity"]) == (6, 5)
