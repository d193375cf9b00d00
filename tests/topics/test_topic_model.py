"""A trained topic model on raw texts, and its files."""

import shutil
from dataclasses import replace
from pathlib import Path
from typing import Any

import numpy as np
import pandas as pd
import pytest

import fedkd
from fedkd._utils.file_hashes import hash_directory
from fedkd._utils.files import read_json, write_json
from fedkd.app.run.student_predictions import predict_arguments
from fedkd.errors import DataError, ModelError
from fedkd.models.serialization import METADATA_FILE, read_weights, write_weights
from fedkd.topics.topic_model import TopicModel
from tests.errors import codes, raises, run_cli
from tests.tiny_bert import write_tiny_bert
from tests.topics.small_run import ALGORITHMS

TEXTS = ["The ICEA, iceb and icec!", "suna sunb", "elka dunea"]


@pytest.fixture(params=ALGORITHMS)
def student(request, recorded) -> Path:
    return recorded.run.seeds[0].student(request.param)


def test_top_words_have_descending_weights(student):
    model = fedkd.load_student(student)
    assert isinstance(model, fedkd.TopicModel)
    np.testing.assert_allclose(model.components_.sum(axis=1), 1)
    for topic, row in zip(model.top_words(3), model.components_, strict=True):
        assert [weight for _, weight in topic] == sorted(row, reverse=True)[:3]
        assert all(row[model.vocabulary.index(word)] == weight for word, weight in topic)
    with raises(ValueError, key="n"):
        model.top_words(0)


def test_top_words_of_a_cluster_are_assigned_to_it(recorded):
    model = recorded.run.student
    texts = [f"{words.upper()}, indeed." for words in model.classes_]
    assert list(model.predict(texts)) == list(model.classes_)


def test_proportions_do_not_depend_on_the_batch_or_the_container(student):
    model = fedkd.load_student(student)
    proportions = model.transform(TEXTS)
    np.testing.assert_allclose(proportions.sum(axis=1), 1, rtol=1e-6)
    singles = [model.transform([text])[0] for text in TEXTS]
    np.testing.assert_allclose(singles, proportions, atol=1e-5)
    for texts in (pd.Series(TEXTS), pd.DataFrame({"text": TEXTS}), np.array(TEXTS)):
        np.testing.assert_array_equal(model.predict_proba(texts), proportions)


def test_text_without_known_words_has_no_topic(student):
    model = fedkd.load_student(student)
    np.testing.assert_allclose(model.transform(["", "42 xyzzy"]), 0.25)
    assert list(model.predict(["", "42 xyzzy"])) == ["", ""]
    assert model.transform([]).shape == (0, 4)
    (line,) = predict_arguments(student, ["xyzzy"])
    assert line.split()[0] == "–" and line.endswith("| xyzzy")


def test_saved_copy_keeps_the_predictions_and_the_card(student, tmp_path):
    source = shutil.copytree(student, tmp_path / "source")
    (source / "README.md").write_text("Trained without DP.")
    original = fedkd.load_student(source)
    shutil.rmtree(source)
    original.save(tmp_path / "copy")
    copy = fedkd.load_student(tmp_path / "copy")
    np.testing.assert_array_equal(copy.transform(TEXTS), original.transform(TEXTS))
    assert copy.top_words() == original.top_words()
    assert (tmp_path / "copy/README.md").read_text() == "Trained without DP."


def test_saved_copy_reads_the_same_column(student, tmp_path):
    original = replace(fedkd.load_student(student), text_column="body")
    original.save(tmp_path / "copy")
    frame = pd.DataFrame({"body": TEXTS, "text": ""})
    copy = fedkd.load_student(tmp_path / "copy")
    np.testing.assert_array_equal(copy.transform(frame), original.transform(TEXTS))
    frame.to_csv(file := tmp_path / "new.csv", index=False)
    assert predict_arguments(tmp_path / "copy", [str(file)]) == predict_arguments(student, TEXTS)


def test_model_of_the_previous_release_no_longer_learns_from_its_batch(student, tmp_path):
    old = shutil.copytree(student, tmp_path / "old")
    write_json(old / METADATA_FILE, read_json(old / METADATA_FILE) | {"ignores_boilerplate": True})
    model = fedkd.load_student(old)
    footer = " ".join(model.vocabulary[:16])
    texts = [f"{word} {word} {word} {word}\n{footer}" for word in model.vocabulary[-5:]]
    with pytest.warns(RuntimeWarning) as caught:
        together = model.transform(texts)
    assert caught[-1].message.args[0].code == "boilerplate"
    np.testing.assert_allclose(together[:1], model.transform(texts[:1]), atol=1e-5)


def test_predict_command_removes_the_footers_of_a_sites_file(student, tmp_path, capsys):
    model = fedkd.load_student(student)
    footer = " ".join(model.vocabulary[:16])
    plain = [f"{word} {word} {word} {word}." for word in model.vocabulary[-6:]]
    new, *known = (f"{text}\n{footer}" for text in plain)
    pd.DataFrame({"text": known}).to_csv(file := tmp_path / "site.csv", index=False)
    before = hash_directory(student, "")
    run_cli("predict", student, new, "--boilerplate-from", file, "-o", tmp_path / "out.csv")
    columns = pd.read_csv(tmp_path / "out.csv").filter(like="topic_")
    np.testing.assert_allclose(columns, model.transform(plain[:1]), atol=1e-4)
    assert not np.allclose(columns, model.transform([new]), atol=1e-4)
    run_cli("predict", student, new, "--boilerplate-from", file)
    assert capsys.readouterr().out.splitlines()[-3:] == predict_arguments(student, plain[:1])
    assert hash_directory(student, "") == before
    assert "boilerplate" in codes(predict_arguments(student, [str(file)]))
    assert "boilerplate" not in codes(
        predict_arguments(student, [str(file)], boilerplate_from=file)
    )
    with raises(DataError, key="--boilerplate-from"):
        predict_arguments(student, [new], boilerplate_from=tmp_path / "missing.csv")


def test_model_card_example_runs(student):
    code = (student / "README.md").read_text(encoding="utf-8").split("```")[1]
    names: dict[str, Any] = {}
    exec(code.removeprefix("python").replace("path/to/student", str(student)), names)
    assert names["proportions"].shape == (1, 4)


def test_predict_command_prints_and_tabulates_the_topics(recorded, tmp_path, capsys):
    folder = recorded.run.folder
    run_cli("predict", folder, TEXTS[0])
    lines = capsys.readouterr().out.splitlines()
    assert len(lines) == 3 and lines[0].split()[3].startswith("ice")
    pd.DataFrame({"text": TEXTS}).to_csv(tmp_path / "new.csv", index=False)
    run_cli("predict", folder, tmp_path / "new.csv", "--output", tmp_path / "out.csv")
    columns = pd.read_csv(tmp_path / "out.csv").filter(like="topic_")
    np.testing.assert_allclose(columns, recorded.run.student.transform(TEXTS), atol=1e-4)
    assert len(predict_arguments(folder, TEXTS, "topic-distillation/paper")) == 9
    with raises(ModelError, key="method", value="knot"):
        predict_arguments(folder, TEXTS, "knot")


@pytest.mark.parametrize("damage", ["words", "topics", "markup"])
def test_damaged_model_is_refused(student, tmp_path, damage):
    folder = shutil.copytree(student, tmp_path / "copy")
    words = (folder / "vocabulary.txt").read_text().splitlines()
    if damage == "topics":
        weights = {name: value.clone() for name, value in read_weights(folder).items()}
        write_weights(folder, weights | {"components": weights["components"][1:].clone()})
    else:
        first = ["<script>"] if damage == "markup" else []
        (folder / "vocabulary.txt").write_text("\n".join([*first, *words[1:], ""]))
    with raises(ModelError, key="vocabulary.txt" if damage == "words" else "folder"):
        fedkd.load_student(folder)


def test_known_word_with_punctuation_is_not_split():
    model = TopicModel(("C++", "c"), np.ones(2), np.eye(2), np.eye(2))
    assert list(model.predict(["C++", "C!"])) == ["C++", "c"]


def test_sentence_encoder_gives_a_topic_to_any_text_but_an_empty_one(tmp_path):
    bert = write_tiny_bert(tmp_path / "bert", ["a word3 here", "word7"])
    model = replace(TopicModel(("a", "b"), np.ones(2), np.eye(2), np.eye(2, 32)), encoder=bert)
    assert [bool(topic) for topic in model.predict(["word7", " ", ""])] == [True, False, False]


def test_mismatched_sentence_encoder_is_rejected(tmp_path):
    bert = write_tiny_bert(tmp_path / "bert", ["a word3 here", "word7"])
    student = tmp_path / "student"
    model = TopicModel(("a", "b"), np.ones(2), np.eye(2), np.eye(2, 32))
    replace(model, encoder=bert).save(student, copy_encoder=False)
    proportions = fedkd.load_student(student).transform(TEXTS)
    assert bert not in (student / "README.md").read_text()
    shutil.move(bert, student / "encoder")
    np.testing.assert_array_equal(fedkd.load_student(student).transform(TEXTS), proportions)
    shutil.rmtree(student / "encoder")
    write_tiny_bert(student / "encoder", ["other texts", "than before"])
    with raises(ModelError, key="encoder"):
        fedkd.load_student(student).transform(TEXTS)


@pytest.mark.slow
def test_model_on_a_local_encoder_can_be_moved(tmp_path):
    bert = write_tiny_bert(tmp_path / "bert", ["a word3 here", "word7"])
    model = TopicModel(("a", "b"), np.ones(2), np.eye(2), np.eye(2, 32), bert)
    expected = model.transform(TEXTS)
    model.save(tmp_path / "student")
    shutil.rmtree(bert)
    loaded = fedkd.load_student(moved := (tmp_path / "student").rename(tmp_path / "moved"))
    loaded.save(moved)
    for copy in (loaded, fedkd.load_student(moved)):
        np.testing.assert_allclose(copy.transform(TEXTS), expected, atol=1e-6)
    assert not any(str(tmp_path) in file.read_text() for file in moved.rglob("*.json"))
