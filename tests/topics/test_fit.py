"""``fedkd.fit(sites, topics=...)`` and ``fedkd init --topics``."""

from pathlib import Path
from unittest import mock

import numpy as np
import pytest

import fedkd
from fedkd.errors import ArgumentError, ArgumentTypeError, ScenarioError
from fedkd.topics.data import words
from tests.errors import raises, run_cli
from tests.topics.small_run import DISTILLED, themed_sites, themes_of

BRIEF = {"run.baselines": False, "topics.vocabulary.max_size": 100}


@pytest.fixture(autouse=True)
def _in_tmp_path(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def as_file(frame):
    frame.to_csv(name := f"site-{len(frame)}.csv", index=False)
    return name


def as_dataset(frame):
    return pytest.importorskip("datasets").Dataset.from_pandas(frame)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("convert", "has_labels"),
    [
        pytest.param(lambda frame: list(frame["text"]), False, id="list"),
        pytest.param(lambda frame: frame["text"].rename("body"), False, id="Series"),
        pytest.param(lambda frame: frame["text"].to_numpy(str), False, id="array"),
        pytest.param(lambda frame: frame[["text"]].set_axis(["body"], axis=1), False, id="frame"),
        pytest.param(lambda frame: frame, True, id="labeled frame"),
        pytest.param(lambda frame: (list(frame["text"]), frame["label"].to_numpy()), True, id="Xy"),
        pytest.param(as_file, True, id="file"),
        pytest.param(as_dataset, True, id="Dataset"),
    ],
)
def test_fit_takes_texts_with_or_without_labels(convert, has_labels):
    sites = {name: convert(frame) for name, frame in themed_sites().items()}
    result = fedkd.fit(sites, topics=4, overrides=BRIEF)
    assert len(themes_of(result.student)) == 4
    scores = result.table.loc["topic-clusters"].dropna()
    assert ("accuracy" in scores) == has_labels and scores["npmi"] > 0


@pytest.mark.slow
def test_fit_reads_the_named_columns_and_gives_both_controls():
    sites = [
        frame.rename(columns={"text": "body", "label": "theme"}).assign(
            title="a title of several words", author=[f"{name}{n // 2}" for n in frame.index]
        )
        for name, frame in themed_sites().items()
    ]
    result = fedkd.fit(sites, "theme", topics=4, text="body", group="author")
    assert list(result.table.index) == ["topic-clusters", "best site alone", "pooled"]
    assert result.table.loc["topic-clusters", "accuracy"] > 0.9
    assert fedkd.load_scenario(result.seeds[0].scenario).data.group_column == "author"
    np.testing.assert_array_equal(
        result.student.transform(sites[0]), result.student.transform(list(sites[0]["body"]))
    )


@pytest.mark.slow
def test_fit_takes_words_public_documents_and_an_encoder(tiny_bert):
    sites = [frame.assign(lemmas=frame["text"].str.upper()) for frame in themed_sites().values()]
    overrides = BRIEF | DISTILLED | {"topics.public_fraction": None}
    overrides |= {"topics.words_column": "lemmas", "data.transfer.source": sites.pop()}
    student = {"model": "encoder", "name": tiny_bert}
    result = fedkd.fit(sites, topics=4, text="text", student=student, overrides=overrides)
    assert list(result.table.index) == ["topic-distillation"]
    # A saved model has its own copy of a local encoder, so that it can be moved.
    copy, original = (
        Path(name, "model.safetensors") for name in (result.student.encoder, tiny_bert)
    )
    assert copy != original and copy.read_bytes() == original.read_bytes()
    assert result.student.vocabulary[0].isupper()
    assert result.student.assigner.config.inputs == "zero-shot"


@pytest.mark.parametrize(
    "arguments",
    [{"epsilon": 3}, {"teachers": "bow"}, {"cv": 3}, {"bins": 2}, {"student": 5}],
    ids=str,
)
def test_fit_refuses_the_arguments_of_classifiers(arguments):
    with raises(ArgumentError, key=next(iter(arguments))):
        fedkd.fit(themed_sites(), topics=4, **arguments)


@pytest.mark.parametrize(
    ("texts", "error_type", "code"),
    [
        ([], ArgumentError, "empty_site"),
        ([None, np.nan], ArgumentError, "empty_site"),
        ([["late", "goal"], ["bank"], []], ArgumentTypeError, "tokenized_texts"),
    ],
)
def test_fit_explains_a_list_without_strings(texts, error_type, code):
    with raises(error_type, key="sites['odd']", code=code):
        fedkd.fit(themed_sites() | {"odd": texts}, topics=4)


@pytest.mark.slow
def test_run_and_controls_split_each_document_once():
    sites = [list(frame["text"] + " Once.") for frame in themed_sites().values()]  # not yet cached
    with mock.patch.object(words, "split_text", wraps=words.split_text) as split:
        fedkd.fit(sites, topics=4, overrides={"topics.vocabulary.max_size": 100})
    assert split.call_count == sum(map(len, sites))


@pytest.mark.slow
def test_model_card_claims_no_test_set_without_labels():
    sites = [list(frame["text"]) for frame in themed_sites().values()]
    card = fedkd.fit(sites, topics=4, overrides=BRIEF).student.card
    assert "NPMI" in card and "test set" not in card


def test_declaring_the_documents_unlabeled_is_refused_by_name():
    data = {"source": list(themed_sites().values())}
    topics = {"student": {"num_topics": 4}}
    with raises(ScenarioError, key="data.labeled"):
        fedkd.plan({"data": data | {"labeled": False}, "topics": topics})
    assert len(fedkd.plan({"data": data, "topics": topics}).clients) == 3


@pytest.mark.slow
def test_init_writes_a_scenario_that_runs(capsys):
    files = [as_file(frame) for frame in themed_sites().values()]
    run_cli("init", *files, "themes.toml", "--topics", "4")
    run_cli("check", "themes.toml")
    assert "topic-clusters" in capsys.readouterr().out
    assert len(themes_of(fedkd.run("themes.toml", BRIEF).student)) == 4


def test_init_takes_public_documents(capsys):
    frames = list(themed_sites().values())
    public, *files = map(as_file, frames)
    run_cli("init", *files, "jobs/themes.toml", "--topics", "4", "--public", public)
    run_cli("check", "jobs/themes.toml")
    output = capsys.readouterr().out
    assert "topic-distillation" in output and f"{len(frames[0])} public" in output


def test_init_reads_an_octis_directory(tmp_path):
    texts = [text.lower() for frame in themed_sites().values() for text in frame["text"]]
    (tmp_path / "corpus").mkdir()
    (tmp_path / "corpus/corpus.tsv").write_text("".join(f"{text}\ttrain\n" for text in texts))
    (tmp_path / "corpus/vocabulary.txt").write_text("\n".join(set(" ".join(texts).split())))
    run_cli("init", "corpus", "themes.toml", "--topics", "4", "--clients", "2")
    assert len(fedkd.plan("themes.toml").clients) == 2
