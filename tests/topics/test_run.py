"""End-to-end tests of both topic algorithms: their messages, results and encoders."""

from unittest import mock

import numpy as np
import pytest

import fedkd
from fedkd._utils.files import read_json
from fedkd._utils.json_lines import read_rows
from fedkd.app.run.runner import run_scenario
from fedkd.federation.privacy.ledger_comparison import check_ledgers_match, compare_ledgers
from fedkd.models.hf.sentence_encoder import open_sentence_encoder
from fedkd.results.seed_result import read_result
from tests.algorithms.copies import ledger_totals, write_copy
from tests.end_to_end.small import run
from tests.errors import codes
from tests.topics.small_run import ALGORITHMS, of_sites, themed_sites, themes_of, trained
from tests.topics.synthetic import themed_texts
from tests.wire import expand_bytes

THEMES = {"ice", "elk", "sun", "dune"}
STUDENTS = [
    "topic-clusters",
    *(f"topic-distillation{end}" for end in ("", "/paper", "/uniform", "/undistilled")),
]


def test_clients_send_only_the_declared_steps_and_no_private_text(recorded):
    texts = [text.encode() for site in themed_sites().values() for text in site["text"]]
    replies = [(kind, data) for direction, kind, _, data in recorded.messages if direction == "up"]
    assert {kind for kind, _ in replies} == {
        *("query.describe", "train.send", "common_words", "center_sums", "topic_word_counts"),
        *("cluster_counts", "topic_teacher", "word_probabilities"),
    }
    for _, data in replies:
        expanded = expand_bytes(data)
        assert not any(text in expanded for text in texts)
    check_ledgers_match(compare_ledgers(recorded.run.seeds[0].root))


def test_both_algorithms_and_their_controls_share_one_table(recorded):
    result = read_result(recorded.run.seeds[0])
    controls = [f"{a}: {name}" for a in ALGORITHMS for name in ("best site alone", "pooled")]
    controls.insert(2, "topic-distillation: without teachers")
    assert list(result.methods) == STUDENTS and list(result.baselines) == controls
    table = recorded.run.table
    assert set(table.index) == {*STUDENTS, *controls}
    assert table[["npmi", "diversity", "accuracy", "nmi"]].notna().all(axis=None)
    assert len(set(result.hashes["student"].values())) == len(STUDENTS)


def test_clusters_find_the_themes_that_no_site_has_alone(recorded):
    assert themes_of(recorded.run.student) == THEMES
    nmi = recorded.run.table["nmi"]
    assert nmi["topic-clusters"] == nmi["topic-clusters: pooled"] == pytest.approx(1)
    assert nmi["topic-clusters: best site alone"] < 0.9


def test_topics_come_before_their_scores(recorded):
    page = (recorded.run.folder / "report.html").read_text(encoding="utf-8")
    word = recorded.run.student.top_words(1)[-1][0][0]
    for text in (str(recorded.run), page):
        assert text.index(word) < text.index("Diversity")


@pytest.mark.slow
def test_sizes_count_the_documents_of_each_theme_over_all_sites(tmp_path):
    sites = themed_sites()
    north = sites["north"]
    north.loc[len(north)] = north.iloc[0].to_dict() | {"text": "wholly unknown vocabulary"}
    scenario = of_sites(tmp_path, {"data.test_size": 0}, sites=sites)
    (row,) = read_result(run_scenario(scenario).seeds[0]).methods.values()
    themes = [words[0][:-1] for words in row["topics"]]
    sizes = dict(zip(themes, row["size_by_topic"], strict=True))
    assert sizes == {"ice": 50, "elk": 50, "sun": 30, "dune": 50}


@pytest.mark.slow
def test_masks_leave_the_topics_unchanged(tmp_path):
    plain, masked = (
        trained(of_sites(tmp_path, {"privacy.secure_aggregation": on})) for on in (False, True)
    )
    assert masked.top_words() == plain.top_words() and themes_of(masked) == THEMES
    np.testing.assert_array_equal(masked.idf, plain.idf)
    np.testing.assert_allclose(masked.assigner, plain.assigner, atol=1e-2)


@pytest.mark.slow
@pytest.mark.parametrize("name", ALGORITHMS)
def test_renamed_copy_gives_the_same_topics(tmp_path, name, monkeypatch):
    monkeypatch.setenv("FEDKD_CACHE", "off")
    copy = write_copy(tmp_path / name, name)
    runs = [run(of_sites(tmp_path, ALGORITHMS[name], changes)) for changes in ({}, copy)]
    expected, actual = (read_result(folder).methods for folder in runs)
    assert actual == {f"my-{name}": expected[name]}
    assert ledger_totals(runs[0]) == ledger_totals(runs[1])


@pytest.mark.slow
@pytest.mark.parametrize("name", ALGORITHMS)
def test_encoder_reads_raw_texts_in_training_and_in_prediction(tmp_path, name, tiny_bert):
    kind = type(open_sentence_encoder(tiny_bert))
    scenario = of_sites(tmp_path, ALGORITHMS[name], {"topics.encoder": tiny_bert})
    foreign = ["Völlig unbekannte Wörter!", "The and of."]
    with mock.patch.object(kind, "encode", autospec=True, side_effect=kind.encode) as encode:
        proportions = trained(scenario).transform(foreign)
    embedded = {text for call in encode.call_args_list for text in call.args[1]}
    assert embedded == {*foreign, *(t for site in themed_sites().values() for t in site["text"])}
    assert np.ptp(proportions, axis=1).all() and not np.allclose(*proportions)


@pytest.mark.slow
@pytest.mark.parametrize("name", ALGORITHMS)
def test_words_column_gives_the_words_of_the_topics(tmp_path, name):
    scenario = of_sites(tmp_path, ALGORITHMS[name], {"topics.words_column": "lemmas"})
    assert all(word.isupper() for word in trained(scenario).vocabulary)


@pytest.mark.slow
def test_word_of_few_documents_or_people_does_not_leave_its_site(tmp_path):
    sites = {name: frame.assign(author=frame.index) for name, frame in themed_sites().items()}
    for name, frame in sites.items():
        frame["author"] = name + frame["author"].astype(str)
        frame.loc[:3, "text"] += " seldom"  # That is enough in total, but not at any one site.
    sites["north"].loc[10:19, "text"] += " surname"
    sites["north"].loc[10:19, "author"] = "one person"

    def known(changes):
        scenario = of_sites(tmp_path, {"data.test_size": 0}, changes, sites=sites)
        return {"seldom", "surname"} & set(trained(scenario).vocabulary)

    assert known({"topics.vocabulary.min_client_df": 4}) == {"seldom", "surname"}
    assert known({"data.group_column": "author"}) == set()


@pytest.mark.slow
def test_site_of_four_people_adds_nothing(tmp_path):
    sites = {name: frame.assign(author=frame.index) for name, frame in themed_sites().items()}
    for name, frame in sites.items():
        frame["author"] = name + (frame["author"] % (4 if name == "south" else 100)).astype(str)
    changes = {"data.group_column": "author", "topics.vocabulary.min_client_df": 2}
    model = trained(of_sites(tmp_path, changes, sites=sites))
    assert themes_of(model) == THEMES - {"sun"}
    assert not model.components_[:, model.vocabulary.index("suna")].any()


@pytest.mark.slow
def test_public_vocabulary_asks_no_client_for_its_words(tmp_path):
    themed_texts({"ice": 20, "sun": 20, "fog": 20}, seed=5).to_csv(tmp_path / "public.csv")
    changes = {
        "algorithm.name": "topic-clusters",
        "data.transfer.source": str(tmp_path / "public.csv"),
        "topics.vocabulary.strategy": "public",
    }
    folder = run(of_sites(tmp_path, changes))
    assert {word[:3] for word in fedkd.load_student(folder.root).vocabulary} == {
        "ice",
        "sun",
        "fog",
    }
    assert "common_words" not in {entry["kind"] for entry in folder.records("ledger")}


def test_only_the_declared_documents_are_public(recorded):
    folder = recorded.run.seeds[0]
    public = set(read_rows(folder.public / "transfer.jsonl")["text"])
    private = {t for c in folder.clients.iterdir() for t in read_rows(c / "private.jsonl")["text"]}
    test = set(read_rows(folder.public / "test.jsonl")["text"])
    assert (len(public), len(test), len(public | private | test)) == (36, 36, 180)
    assert len(private) == 108


@pytest.mark.slow
def test_sweep_varies_the_algorithm_and_the_number_of_topics(tmp_path):
    scenario = of_sites(tmp_path, ALGORITHMS["topic-distillation"], {"run.baselines": False})
    grid = {"algorithm.name": list(ALGORITHMS), "topics.student.num_topics": [2, 3]}
    fedkd.sweep(scenario, grid)
    results = [read_json(file)["methods"] for file in tmp_path.rglob("0/result.json")]
    found = {(name, len(row["topics"])) for rows in results for name, row in rows.items()}
    assert found == {(name, count) for name in ALGORITHMS for count in (2, 3)}


def test_completed_run_is_not_recomputed(recorded):
    folder = recorded.run.seeds[0]
    messages = []
    scenario = fedkd.load_scenario(folder.scenario)
    again = run_scenario(scenario, on_message=lambda *message: messages.append(message))
    assert again.seeds[0].root == folder.root and not messages


@pytest.mark.slow
def test_withheld_words_warn_and_are_left_to_the_pooled_control(tmp_path):
    # Only the ten words of the first theme are in 15 documents of a site.
    counts = {"ice": 60, "elk": 14, "sun": 14, "dune": 14}
    sites = {name: themed_texts(counts, seed) for seed, name in enumerate("abc")}
    key = "topics.vocabulary.min_client_df"
    scenario = of_sites(tmp_path, {key: 15}, sites=sites)
    result = read_result(run_scenario(scenario).seeds[0])
    assert {topic[0][:-1] for topic in result.baselines["pooled"]["topics"]} > {"ice"}
    assert "withheld_words" in codes(fedkd.plan(scenario, {"run.baselines": False}).warnings)
    assert "withheld_words" not in codes(fedkd.plan(scenario, {key: 3}).warnings)
