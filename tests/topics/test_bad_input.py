"""Unusual documents give topics, and bad settings a refusal whose advice works."""

import numpy as np
import pandas as pd
import pytest

from fedkd.algorithms import Facts
from fedkd.algorithms.topic_clusters import TopicClusters
from fedkd.app.run.runner import run_scenario
from fedkd.app.run.task_type import make_plan
from fedkd.errors import DataError, FedkdError, ReleaseError
from fedkd.results.seed_result import read_result
from fedkd.topics.data.words import split_text
from tests.end_to_end.small import run
from tests.errors import raises
from tests.models.tiny_model2vec import save_model2vec
from tests.scripts import random_texts
from tests.topics.small_run import ALGORITHMS, DISTILLED, of_sites, themed_sites, themes_of, trained
from tests.topics.synthetic import themed_texts

CLUSTERS = {"algorithm.name": "topic-clusters"}
PRIVATE = {"topics.public_fraction": None}


def method(**settings):
    return {"method": [{"name": "topics", **settings}]}


# The scenario, the mistake, the key that the error names, and the change that it advises.
# Without any, the advice is to remove the mistake.
MISTAKES = [
    ({}, {"topics.student.num_topics": 200}, "topics.student.num_topics", None),
    ({}, {"topics.student.num_topics": 1}, "topics.student.num_topics", None),
    ({}, {"topics.student.epochs": 3}, "topics.student.epochs", None),
    ({}, method(loss="paper"), "method.0.loss", None),
    (CLUSTERS, {"topics.teacher.epochs": 3}, "topics.teacher", None),
    ({}, {"topics.teacher.epochs": 3}, "data.transfer.source", {"topics.public_fraction": 0.2}),
    ({}, {"algorithm.name": "topic-distillation"}, "data.transfer.source", DISTILLED),
    ({}, {"topics.vocabulary.strategy": "public"}, "data.transfer.source", None),
    ({}, {"topics.vocabulary.min_df": 9000}, "topics.vocabulary", None),
    ({}, {"topics.vocabulary.min_client_df": 900}, "topics.vocabulary", None),
    ({}, {"topics.words_column": "text"}, "topics.words_column", None),
    ({}, {"topics.words_column": "absent"}, "topics.words_column", None),
    ({}, {"topics.encoder": "lsa:16"}, "topics.encoder", None),
    ({}, {"algorithm.rounds": 3}, "algorithm.rounds", None),
    ({}, {"algorithm.name": "fedmd"}, "algorithm.name", CLUSTERS),
    ({}, {"data.transfer.max_samples": 50}, "data.transfer.max_samples", None),
    ({}, {"data.transfer.from": "synthetic"}, "data.transfer.from", None),
    ({}, {"data.transfer.from": "train"}, "data.transfer.from", DISTILLED),
    ({}, {"privacy.delta": 1e-7}, "privacy.delta", None),
    ({}, {"run.eval_every": 2}, "run.eval_every", None),
    (
        {"topics.words_column": "lemmas"},
        {"topics.preprocessing.stop_words": False},
        "topics.preprocessing",
        None,
    ),
    ({}, {"privacy.epsilon": 3}, "privacy.epsilon", None),
    ({}, {"privacy.min_train_samples": 1000}, "privacy.min_train_samples", None),
    ({}, {"privacy.max_bytes": 1000}, "privacy.max_bytes", None),
    ({}, {"privacy.allow": ["defaults", "-cluster_sums"]}, "privacy.allow.cluster_sums", None),
    ({}, {"privacy.allow": ["cluster_sums"]}, "privacy.allow.word_counts", None),
    (DISTILLED, {"privacy.secure_aggregation": True}, "privacy.secure_aggregation", None),
    (DISTILLED, {"topics.student.num_topics": 37}, "topics.student.num_topics", None),
    (DISTILLED, {"topics.teacher.num_topics": 200}, "topics.teacher.num_topics", None),
    (DISTILLED, {"topics.public_fraction": 0.9}, "topics.public_fraction", None),
    (DISTILLED, {"topics.student.inputs": "zero-shot"}, "topics.student.inputs", None),
    (DISTILLED, {"topics.teacher.inputs": "combined"}, "topics.teacher.inputs", None),
    (DISTILLED, {"data.transfer.max_samples": 9}, "data.transfer.max_samples", None),
    (DISTILLED, PRIVATE | {"topics.centralized": True}, "clients.count", None),
    (DISTILLED, method(latent_weight=1), "method.0.latent_weight", None),
    (DISTILLED, method(alpha=0.5), "method.0.alpha", method(alpha=0.5, loss="paper")),
    (DISTILLED, method(control="uniform", temperature=2), "method.0.temperature", None),
    (DISTILLED, method(control="undistilled", latent_weight=1), "method.0.latent_weight", None),
    (DISTILLED, method(name="knot"), "method.0.name", None),
    (DISTILLED, {"method": [{"name": "topics"}] * 2}, "method.1", None),
]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("base", "mistake", "key", "advice"), MISTAKES, ids=[row[2] for row in MISTAKES]
)
def test_check_and_run_refuse_a_mistake_before_any_request(tmp_path, base, mistake, key, advice):
    messages = []
    with raises(FedkdError, key=key):
        make_plan(of_sites(tmp_path, base, mistake))
    with raises(FedkdError, key=key):
        run_scenario(of_sites(tmp_path, base, mistake), on_message=lambda *m: messages.append(m))
    assert not messages
    make_plan(of_sites(tmp_path, base, *((mistake, advice) if advice else ())))


@pytest.mark.slow
def test_single_teacher_needs_the_students_number_of_topics_for_its_posteriors(tmp_path):
    sites = {"all": themed_texts({"ice": 20, "sun": 20, "elk": 20})}
    changes = DISTILLED, {"topics.teacher.num_topics": 3}
    with raises(FedkdError, key="topics.teacher.num_topics", value=3):
        make_plan(of_sites(tmp_path, *changes, sites=sites))
    assert trained(of_sites(tmp_path, *changes, method(latent_weight=0), sites=sites))


@pytest.mark.slow
@pytest.mark.parametrize("name", ALGORITHMS)
def test_sites_with_ten_three_or_only_wordless_documents_do_not_stop_the_others(tmp_path, name):
    sites = themed_sites() | {
        "ten": themed_texts({"ice": 10}, seed=7),
        "three": themed_texts({"sun": 3}, seed=7),
        "wordless": pd.DataFrame({"text": [f"The {n}!" for n in range(12)], "label": "ice"}),
    }
    scenario = of_sites(tmp_path, ALGORITHMS[name], {"data.test_size": 0}, sites=sites)
    (warning,) = (w for w in make_plan(scenario).warnings if w.code == "small_topic_clients")
    assert warning.details["clients"] == ["three", "wordless"]
    result = run_scenario(scenario)
    assert result.student.num_topics == 4 and len(result.table) == 3 + bool(ALGORITHMS[name])
    assert "small_topic_clients" in read_result(result.seeds[0]).warning_codes.values()


@pytest.mark.slow
@pytest.mark.parametrize("themes", [("ice", "elk", "sun", "dune"), ("ice", "tax", "law")])
def test_public_documents_unlike_the_private_ones_give_a_warning(tmp_path, themes):
    public = tmp_path / "public.csv"
    themed_texts(dict.fromkeys(themes, 20), seed=5)[["text"]].to_csv(public, index=False)
    scenario = of_sites(tmp_path, DISTILLED, PRIVATE | {"data.transfer.source": str(public)})
    checked = {warning.code for warning in make_plan(scenario).warnings}
    ran = read_result(run(scenario)).warning_codes.values()
    for codes in (checked, ran):
        assert ("unlike_public_documents" in codes) == ("tax" in themes)


@pytest.mark.slow
def test_static_encoder_is_refused_where_its_sums_would_leave_a_client(tmp_path, monkeypatch):
    encoder = {"topics.encoder": save_model2vec(tmp_path / "static")}
    make_plan(of_sites(tmp_path, DISTILLED, encoder))
    with raises(FedkdError, key="topics.encoder"):
        make_plan(of_sites(tmp_path, encoder))
    monkeypatch.setattr("fedkd.app.prepare.topic_data.check_summable", lambda _: None)
    with pytest.raises(FedkdError, match="static encoder"):  # The clients refuse it themselves.
        run(of_sites(tmp_path, encoder))


def test_overlong_character_reference_is_no_word():
    assert split_text(f"caf&#233; &#{'1' * 5000}; open") == ["café", "open"]


def test_negative_word_counts_are_refused():
    *_, step = TopicClusters().schedule(Facts(1, 0))
    step.release.check({"counts": np.zeros((2, 2))}, 9, 1)
    with raises(ReleaseError, key="counts"):
        step.release.check({"counts": -np.eye(2)}, 9, 1)


@pytest.mark.slow
def test_empty_texts_are_refused_or_dropped(tmp_path):
    sites = themed_sites()
    sites["north"].loc[:2, "text"] = ["", " ", None]
    with raises(DataError, code="bad_rows"):
        make_plan(of_sites(tmp_path, sites=sites))
    assert (
        len(themes_of(trained(of_sites(tmp_path, {"data.on_bad_rows": "drop"}, sites=sites)))) == 4
    )


@pytest.mark.slow
def test_identical_documents_give_fewer_topics_with_a_warning(tmp_path):
    texts = [" ".join(theme + end for end in "abcdef") for theme in ("ice", "elk", "sun")]
    folder = run(of_sites(tmp_path, sites={"a": pd.DataFrame({"text": texts * 20})}))
    result = read_result(folder)
    assert len(result.methods["topic-clusters"]["topics"]) == 3
    assert "empty_topics" in result.warning_codes.values()


@pytest.mark.slow
@pytest.mark.parametrize(
    ("separator", "themes"),
    [
        ("", ["足球 比赛 教练 球员 冠军 体育", "面包 黄油 牛奶 鸡蛋 厨房 水果"]),
        (" ", ["सरकार चुनाव मंत्री संसद नेता कानून", "किताब विद्यालय छात्र शिक्षक परीक्षा कक्षा"]),
        (" ", ["футбол матч тренер игрок мяч край", "хлеб масло молоко яйцо кухня чай"]),
    ],
    ids=["Chinese", "Hindi", "Russian"],
)
def test_texts_in_other_scripts_give_topics_of_whole_words(tmp_path, separator, themes):
    sites = {
        name: pd.DataFrame({"text": random_texts(words.split(), size=4, separator=separator)})
        for name, words in zip("ab", themes, strict=True)
    }
    model = trained(of_sites(tmp_path, {"topics.student.num_topics": 2}, sites=sites))
    found = {frozenset(word for word, _ in topic) for topic in model.top_words()}
    assert found == {frozenset(words.split()) for words in themes}
    assert len(set(model.predict([words.replace(" ", separator) for words in themes])) - {""}) == 2


@pytest.mark.slow
def test_check_validates_every_seed_of_a_small_corpus(tmp_path):
    # The vocabulary needs the words of "elk", which are too rare if a test document has them.
    texts = [" ".join(theme + end for end in "abcdef") for theme in ["ice"] * 15 + ["elk"] * 5]
    # Copies would count as one person, so each text gets a word of its own.
    texts = [f"{text} {chr(ord('a') + n) * 4}" for n, text in enumerate(texts)]
    sites = {"a": pd.DataFrame({"text": texts, "label": "x"})}

    def plan_errors(*seeds):
        changes = {"seeds": seeds, "topics.vocabulary.max_df": 1.0, "data.test_size": 0.1}
        try:
            make_plan(of_sites(tmp_path, changes, {"topics.student.num_topics": 2}, sites=sites))
        except FedkdError as error:
            return [(e.key, e.code, e.value) for e in error.flatten()]
        return []

    errors = {seed: plan_errors(seed) for seed in range(12)}
    good = next(seed for seed in errors if not errors[seed])
    bad = next(seed for seed in errors if errors[seed])
    assert plan_errors(good, bad) == errors[bad]


@pytest.mark.parametrize(
    ("articles", "has_encoder", "groups"),
    [
        ("the the the the", False, []),
        ("the les the les", False, [["ice", "sun"], ["elk", "dune"]]),
        ("the les the les", True, []),
    ],
)
def test_sites_in_different_languages_warn_without_an_encoder(
    tmp_path, request, articles, has_encoder, groups
):
    """Sites with their own themes only share function words, and those only within a language."""
    sites = {}
    for theme, article in zip(("ice", "elk", "sun", "dune"), articles.split(), strict=True):
        frame = themed_texts({theme: 60})
        texts = frame["text"].str.replace("The", " ".join([article] * 3))
        sites[theme] = frame.assign(text=texts)
    changes = {"topics.encoder": str(request.getfixturevalue("tiny_bert"))} if has_encoder else {}
    warnings = make_plan(of_sites(tmp_path, changes, sites=sites)).warnings
    found = [w.details["groups"] for w in warnings if w.code == "different_languages"]
    assert found == ([groups] if groups else [])
