"""Word queries: the responses, pseudo-documents, and whole runs with and without masks."""

from __future__ import annotations

import numpy as np
import pytest
from scipy.sparse import csr_array

import fedkd
from fedkd._utils.files import read_arrays, read_json, read_jsonl, read_rows, write_rows
from fedkd.app.cli.export import export
from fedkd.app.run.run_files import prepare_run
from fedkd.app.run.runner import run_scenario
from fedkd.app.run.task_type import make_plan
from fedkd.app.scenario.load import load_scenario
from fedkd.errors import DataError, FedkdError, PolicyError, ReleaseError
from fedkd.federation.releases.statistic import Query
from fedkd.federation.releases.topic_statistics import WEIGHT_PER_DOCUMENT, WordAnswers
from fedkd.topics.model.files import load_topic_model
from fedkd.topics.model.lda import LDA, fold_in
from fedkd.topics.word_queries import (
    DOCUMENT_LENGTH,
    affordable_topics,
    assign_words,
    response_npmi,
    sample_pseudo_documents,
    word_query_responses,
)
from tests.errors import raises, run_cli
from tests.topics.requests import take
from tests.topics.small_run import small_word_queries

SOURCE = {"source": "generated:topics"}


def test_responses_follow_their_definition_and_ignore_the_order_of_topics():
    rng = np.random.default_rng(0)
    assignments, counts = rng.dirichlet(np.ones(3), 5), np.array([4.0, 0, 1, 2, 7])
    expected = np.zeros((5, 5))
    for w, v, t in np.ndindex(5, 5, 3):
        topic = assignments[w, t] ** 3 / sum(assignments[w] ** 3)
        word = counts[v] * assignments[v, t] / (counts @ assignments[:, t])
        expected[w, v] += counts[w] * topic * word
    for order in ([0, 1, 2], [2, 0, 1]):
        np.testing.assert_allclose(word_query_responses(assignments[:, order], counts), expected)


def test_lda_assigns_words_by_bayes_rule():
    topics, sizes = np.array([[0.7, 0.3, 0.0], [0.0, 0.2, 0.8]]), np.array([90.0, 10.0])
    joint = topics.T * sizes
    assignments = assign_words(LDA(topics + 1e-12, np.ones(2)), joint.sum(axis=1))
    np.testing.assert_allclose(assignments, joint / joint.sum(axis=1, keepdims=True), atol=1e-6)


def test_pseudo_documents_follow_the_weights_and_never_mix_responses():
    responses = np.array([[2.0, 1, 0], [0, 0, 0], [0, 0, 1]])
    bags = sample_pseudo_documents(responses, 2000, np.random.default_rng(0)).toarray()
    assert set(bags.sum(axis=1)) == {DOCUMENT_LENGTH} and set(bags[:, 2]) == {0, DOCUMENT_LENGTH}
    np.testing.assert_allclose(bags.sum(axis=0) / bags.sum(), [0.5, 0.25, 0.25], atol=0.03)
    with raises(DataError, code="empty_answers"):
        sample_pseudo_documents(0 * responses, 10, np.random.default_rng(0))


def test_response_npmi_of_two_disjoint_topics_has_its_closed_form():
    topics = np.kron(np.eye(2), np.full(10, 0.1))
    npmi = response_npmi(topics.T @ topics, LDA(topics + 1e-12, np.ones(2)))
    assert npmi == pytest.approx(np.log(2) / np.log(200), abs=1e-4)


@pytest.mark.parametrize(("num_documents", "expected"), [(0, 0), (19, 1), (35, 3), (900, 8)])
def test_teacher_has_at_most_one_topic_per_ten_documents(num_documents, expected):
    assert affordable_topics(csr_array(np.ones((num_documents, 12))), 8) == expected


@pytest.mark.parametrize("value", [-1, 3 * WEIGHT_PER_DOCUMENT])
def test_server_rejects_negative_and_overweight_responses(value):
    with raises(ReleaseError, key="answers"):
        WordAnswers().check({"answers": np.array([[value]])}, Query(1, ()), num_samples=1)


@pytest.mark.parametrize("words", [None, "a\na", "\n".join(map(str, range(4097)))], ids=range(3))
def test_clients_refuse_an_invalid_vocabulary(words):
    with raises(PolicyError, key="vocabulary"):
        WordAnswers().shapes(Query(1, (), {"vocabulary": words}))


@pytest.fixture(scope="module")
def run(tmp_path_factory):
    return run_scenario(small_word_queries(tmp_path_factory.mktemp("words")))


def test_student_learns_topics_that_word_counts_cannot_give(run):
    result = read_json(run.seeds[0].result)
    student, control = result["methods"]["topics"], result["baselines"]["word-counts"]
    assert result["num_transfer"] == result["num_disclosed"] == 0
    assert student["npmi"] > control["npmi"] + 0.1
    assert student["accuracy"] > control["accuracy"] + 0.1
    assert student["num_parameters"] == 10 * (result["vocab_size"] + 1)
    assert all(0 < result["baselines"][f"teacher/client-{n}"]["accuracy"] <= 1 for n in range(3))


def test_clients_release_only_word_counts_and_responses(run):
    kinds = [entry["kind"] for entry in read_jsonl(run.seeds[0].client(0) / "ledger.jsonl")]
    assert kinds == ["describe", "word_counts", "send", "train", "word_answers"]


def test_plan_predicts_the_size_of_the_responses(run, tmp_path):
    responses = read_arrays(run.seeds[0].statistic("word_answers"))["answers"]
    plan = make_plan(small_word_queries(tmp_path))
    assert {client.sent_bytes for client in plan.clients} == {8 * responses.size}
    fewer = small_word_queries(tmp_path, topics={"vocabulary": {"min_client_df": 60}})
    assert make_plan(fewer).clients[0].sent_bytes < 4 * responses.size


def test_report_shows_the_topics_of_the_control(run):
    topics = read_json(run.seeds[0].result)["baselines"]["word-counts"]["topics"]
    html = run.report.read_text(encoding="utf-8")
    assert all(" ".join(words) in html for words in topics)


def test_saved_student_predicts_by_folding_in(run):
    folder = run.seeds[0].root / "student"
    model, words = load_topic_model(folder)
    counts = np.zeros((1, len(words)))
    counts[0, [3, 8]] = 2, 1
    text = f"{words[3]} {words[8].upper()}, {words[3]}!"
    probabilities = fedkd.load_student(folder).predict_proba([text, "zzz"])
    expected = fold_in(csr_array(counts), model.topics, model.alpha)
    np.testing.assert_allclose(probabilities[:1], expected)
    assert np.isnan(probabilities[1]).all()


def test_onnx_export_of_a_topic_model_is_refused(run):
    with raises(FedkdError, key="student", code="topic_model"):
        export(run.folder, onnx=True)


def test_redistilling_contacts_no_client_and_cannot_exclude_one(run):
    folder = fedkd.redistill(run.folder, {"topics.student.num_topics": 4}).seeds[0]
    assert len(read_json(folder.result)["methods"]["topics"]["topics"]) == 4
    with raises(FedkdError, key="exclude"):
        fedkd.redistill(run.folder, exclude=["client-0"])


@pytest.mark.slow
def test_secure_aggregation_gives_the_same_student_from_masked_releases(run, tmp_path):
    scenario = small_word_queries(tmp_path, privacy={"secure_aggregation": True})
    folder = run_scenario(scenario).seeds[0]
    sent = read_json(folder.result)["bytes"]["client-0"]["up"]
    assert make_plan(scenario).clients[0].sent_bytes == pytest.approx(sent, rel=0.05)
    assert read_json(folder.result)["hashes"] == read_json(run.seeds[0].result)["hashes"]
    ledger = read_jsonl(folder.client(0) / "ledger.jsonl")
    masked = [entry["kind"] for entry in ledger if "masked" in str(entry.get("processing"))]
    assert masked == ["topic_words", "word_frequencies", "word_answers"]
    assert "word_counts" not in {entry["kind"] for entry in ledger}
    for name in ("word_counts", "topic_summary", "topics", "evaluate"):
        with raises(ReleaseError, key="step", value=name):
            take(folder.client(0), name)


def test_small_clients_take_part_with_a_low_weight_and_keep_rare_words(tmp_path):
    """Client 1 has six documents, and client 2 shares no word with the others."""
    vocabulary = {"strategy": "public"}
    data = SOURCE | {"transfer": {"from": "train", "max_samples": 300}}
    student = {"num_topics": 3, "epochs": 1}
    scenario = small_word_queries(
        tmp_path, data=data, topics={"vocabulary": vocabulary, "student": student}
    )
    folder = prepare_run(scenario, 0)
    public = " ".join(read_rows(folder.public / "transfer.jsonl")["text"]).split()
    common, rare = sorted(set(public), key=public.count)[-2:]
    documents = {0: [f"{common} unknown"] * 40, 1: [common] * 5 + [rare], 2: ["foreign words"] * 50}
    for index, texts in documents.items():
        write_rows(
            folder.client(index) / "private.jsonl", {"text": texts, "label": [0] * len(texts)}
        )
    run_scenario(scenario)
    total = read_arrays(folder.statistic("word_answers"))
    index = read_json(folder.topics_checkpoint(0))["vocabulary"].index(common)
    assert len(total["_clients"]) == 3
    assert np.argwhere(total["answers"]).tolist() == [[index, index]]
    assert total["answers"][index, index] == (40 / 2 + 5) * WEIGHT_PER_DOCUMENT


@pytest.mark.slow
def test_lda_and_neural_teachers_train_a_neural_student_with_public_documents(tmp_path):
    neural = {"hidden_sizes": [12], "epochs": 2}
    override = [{"clients": [0], "model": "lda"}, {"clients": [1], "inputs": "combined"}]
    topics = {
        "encoder": "lsa:8",
        "public_fraction": 0.1,
        "teacher": neural | {"override": override},
        "student": neural | {"inputs": "combined", "num_topics": 4},
    }
    folder = run_scenario(small_word_queries(tmp_path, data=SOURCE, topics=topics)).seeds[0]
    result = read_json(folder.result)
    assert result["num_disclosed"] == 200
    assert all(
        -1 <= row["npmi_raw"] <= 1 for row in (result["methods"] | result["baselines"]).values()
    )
    teachers = [
        load_topic_model(next(folder.client(n).glob("topics/*/model")))[0] for n in range(3)
    ]
    assert [isinstance(teacher, LDA) for teacher in teachers] == [True, False, False]
    text = " ".join(result["methods"]["topics"]["topics"][0])
    assert fedkd.load_student(folder.root / "student").predict_proba([text]).shape == (1, 4)


@pytest.mark.parametrize(
    ("changes", "key"),
    [
        ({"method": [{"name": "topics", "alpha": 0.5}]}, "method.0.alpha"),
        ({"topics": {"student": {"inputs": "zero-shot"}}}, "topics.encoder"),
        ({"topics": {"teacher": {"inputs": "combined"}}}, "topics.encoder"),
        ({"topics": {"student": {"model": "lda", "batch_size": 8}}}, "topics.student.batch_size"),
        ({"topics": {"vocabulary": {"max_size": 5000}}}, "topics.vocabulary.max_size"),
        ({"privacy": {"max_bytes": 1000}}, "privacy.max_bytes"),
        (
            {"privacy": {"allow": ["defaults", "-exact_statistics"]}},
            "privacy.allow.exact_statistics",
        ),
    ],
)
def test_plan_refuses_settings_that_word_queries_cannot_honor(tmp_path, changes, key):
    with raises(FedkdError, key=key):
        make_plan(small_word_queries(tmp_path, **changes))


@pytest.mark.parametrize(
    ("clients", "codes"),
    [
        ({"count": 3}, []),
        ({"count": 1}, ["single_teacher"]),
        ({"count": 100, "partition": {"by": "iid"}}, ["no_topic_teachers"]),
    ],
)
def test_plan_says_when_distillation_cannot_help(tmp_path, clients, codes):
    plan = make_plan(small_word_queries(tmp_path, data=SOURCE, clients=clients))
    assert plan.num_transfer == 0
    assert [w.code for w in plan.warnings if w.code != "no_words_contributed"] == codes


def test_init_treats_no_document_as_public(run, tmp_path):
    files = [tmp_path / f"site{n}.csv" for n in range(2)]
    for index, file in enumerate(files):
        texts = read_rows(run.seeds[0].client(index) / "private.jsonl")["text"]
        file.write_text("\n".join(["body", *texts]))
    run_cli("init", *map(str, files), str(tmp_path / "t.toml"), "--topics", "5", "--text", "body")
    plan = make_plan(load_scenario(tmp_path / "t.toml"))
    assert (plan.num_transfer, [client.name for client in plan.clients]) == (0, ["site0", "site1"])
    header = next(line for line in repr(plan).splitlines() if line.split()[:1] == ["client"])
    assert header.split()[-1] == "sends"  # Unlabeled documents have no class columns.
