"""HTML is read as the text that it shows, except by models that were trained on its markup."""

import json
import pickle

import numpy as np
import pytest

import fedkd
from fedkd.data.config import DataConfig, LabelsConfig
from fedkd.data.samples import Samples
from fedkd.data.split.corpus import load_corpus
from fedkd.data.types.spec import InputSpec
from fedkd.data.types.storage import read_keys, write_dataset
from fedkd.data.types.text import Texts
from fedkd.text import html_to_text
from fedkd.topics.config import PreprocessingConfig
from fedkd.topics.data.words import Documents
from fedkd.topics.topic_model import TopicModel

PAGE = "<html><head><style>p { color: bank }</style></head><body><p>late goal</p></body></html>"


@pytest.mark.parametrize(
    ("html", "text"),
    [
        (PAGE, "late goal"),
        ("one<BR>two<br />three", "one\ntwo\nthree"),
        ("<table><tr><td>Sum</td><td>5&nbsp;&euro;</td></tr></table>", "Sum\n5 €"),
        (f'<span style="{"x" * 500}">Hel</span>lo<!-- a note -->', "Hello"),
        ("<p>Use &lt;br&gt; here<script>alert(1)</script>", "Use < br> here"),
        ('<div style="display: none">A <b style="display:none">preview</b></div>Hi', "Hi"),
        ('<img src="logo.png">', ""),
    ],
)
def test_html_becomes_its_text_only_once(html, text):
    assert html_to_text(html) == text == html_to_text(text)


@pytest.mark.parametrize("text", ["a<b and c>d ", "#include <stdio.h>", "<e1>Ada</e1> &amp; Bo"])
def test_plain_text_keeps_its_angle_brackets(text):
    assert html_to_text(text) == text


def test_training_and_prediction_read_the_same_text(tmp_path):
    (tmp_path / "a.csv").write_text(f"text,label\n{PAGE},a\nplain,b\n")
    data = DataConfig(source=str(tmp_path / "a.csv"), test_size=0)
    assert load_corpus(data, LabelsConfig(), 0).splits["train"].inputs == ("late goal", "plain")
    assert InputSpec().read([PAGE], "inputs") == ("late goal",)
    assert InputSpec("pair").read([("a", PAGE)], "inputs") == (("a", "late goal"),)
    assert Documents.read([PAGE], PreprocessingConfig()).words == [["late", "goal"]]


@pytest.mark.slow
def test_distillation_learns_from_the_text():
    texts = ["late goal", "bank loan"] * 10
    marked = [PAGE.replace("late goal", text) for text in texts]
    teacher = np.tile(np.eye(2), (10, 1))
    plain, other = (fedkd.distill([teacher], x, class_names=["a", "b"]) for x in (texts, marked))
    np.testing.assert_array_equal(plain.predict_proba(texts), other.predict_proba(marked))


def test_classifier_of_an_earlier_release_still_reads_the_markup(tmp_path):
    (tmp_path / "inputs.json").write_text('{"input_type": "text", "columns": [], "schema": {}}')
    InputSpec.load(tmp_path).save(tmp_path)
    pickled = InputSpec()
    del vars(pickled)["literal"]
    for spec in (InputSpec.load(tmp_path), pickle.loads(pickle.dumps(pickled))):
        assert spec.read([PAGE], "inputs") == (PAGE,)


def test_topic_model_reads_html_as_it_did_when_it_was_saved(tmp_path):
    TopicModel(("bank", "goal"), np.ones(2), np.eye(2), np.eye(2)).save(tmp_path)
    assert fedkd.load_student(tmp_path).transform([PAGE]).round(2).tolist() == [[0, 1]]
    metadata = json.loads((tmp_path / "fedkd.json").read_text())
    del metadata["literal"]
    (tmp_path / "fedkd.json").write_text(json.dumps(metadata))
    assert fedkd.load_student(tmp_path).transform([PAGE]).round(2).tolist() == [[0.5, 0.5]]


def test_a_client_stores_the_text_under_the_key_by_which_its_budget_knows_it(tmp_path):
    write_dataset(file := tmp_path / "private.jsonl", Texts(["late goal"]), [PAGE])
    assert Samples.read(file).inputs == ("late goal",) and read_keys(file) == [PAGE]
