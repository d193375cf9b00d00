"""Tests of default length limits and of the text loss that ``check`` reports."""

import shutil
import warnings
from string import ascii_lowercase

import numpy as np
import pytest
from transformers import BertConfig, BertForSequenceClassification, BertTokenizer, pipeline

import fedkd
from fedkd.app.deploy.approval.decisions import check_client, receive_job, review_job
from fedkd.app.prepare.deployed.classifier_setup import server_setup
from fedkd.app.prepare.topic_data import check_encoders
from fedkd.app.run.task_type import make_plan
from fedkd.app.scenario.load import parse_scenario
from fedkd.errors import ModelError
from fedkd.federation.run_directory import RunDirectory
from fedkd.models.bow.model import BagOfWords
from fedkd.models.coverage.suggestion import MULTILINGUAL, suggest_encoder
from fedkd.models.coverage.text_loss import measure_text_loss
from fedkd.models.determinism import fork_rng
from fedkd.models.hf.encoder import EncoderModel
from fedkd.models.hf.transformer import Transformer
from fedkd.models.teachers.frozen import FrozenTeacher
from tests.app.deploy.jobs import submit
from tests.app.deploy.reviews import configure, deploy_reviews
from tests.errors import codes, raises
from tests.scripts import FOOD, SPORT, random_texts

TEXTS = ["a " * 400, "a " * 300, "a ข้าว", "a b"]
LOSS = {"role": "", "truncated": 1 / 4, "dropped": 100 / 704, "unknown": 1 / 8}


@pytest.fixture(scope="module")
def bert(tmp_path_factory):
    """A classifier that knows the words a and b, and reads 300 of them."""
    folder = tmp_path_factory.mktemp("bert")
    words = ["[PAD]", "[UNK]", "[CLS]", "[SEP]", "[MASK]", "a", "b"]
    BertTokenizer(vocab={word: i for i, word in enumerate(words)}).save_pretrained(folder)
    sizes = {"hidden_size": 12, "num_hidden_layers": 1, "intermediate_size": 8, "vocab_size": 7}
    config = BertConfig(max_position_embeddings=302, initializer_range=0.3, **sizes)
    with fork_rng(0):
        BertForSequenceClassification(config).save_pretrained(folder)
    return str(folder)


def scenario(folder, classes, separator, *, public=True, **tables):
    rows = [f"{t},{y}" for y, c in enumerate(classes) for t in random_texts(c, 90, 8, separator)]
    (folder / "a.csv").write_text("\n".join(["text,label", *rows]), encoding="utf-8")
    data = {"source": str(folder / "a.csv")}
    if public:
        data["transfer"] = {"from": "train", "max_samples": 40, "num_augmented": 0}
    tables |= {"run": {"output_dir": str(folder)}, "method": [{"name": "cross-entropy"}]}
    return parse_scenario({"name": "a", "data": data, "clients": {"count": 2}, **tables})


@pytest.mark.slow
@pytest.mark.parametrize(
    ("classes", "separator"),
    [((("चाय", "पानी", "दाल"), ("चोया", "पीना", "दिल")), " "), ((FOOD, SPORT), "")],
    ids=["case-71-hindi", "thai"],
)
def test_bag_of_words_learns_other_scripts(tmp_path, classes, separator):
    fedkd.run(scenario(tmp_path, classes, separator))
    student = fedkd.load_student(next(tmp_path.glob("a/*/0/students/cross-entropy")))
    for label, words in enumerate(classes):
        assert set(student.predict(words)) == {label}


def test_check_names_the_key_of_a_teacher_that_cannot_be_loaded(tmp_path):
    teacher = {"model": "frozen", "name": str(tmp_path)}
    with raises(ModelError, key="teacher.name", code="missing_file"):
        make_plan(scenario(tmp_path, (FOOD, SPORT), "", teacher=teacher))


@pytest.mark.slow
def test_frozen_teacher_reads_up_to_its_own_limit(bert):
    text = "a " * 140 + "b " * 140
    expected = pipeline("text-classification", bert)(text)[0]["score"]
    full, cut = FrozenTeacher(name=bert), FrozenTeacher(name=bert, max_length=128)
    assert np.max(full.predict_raw([text])[1]) == pytest.approx(expected, abs=1e-5)
    assert np.max(cut.predict_raw([text])[1]) != pytest.approx(expected, abs=1e-4)
    notes = [next(measure_text_loss("", model, (), [text])) for model in (full, cut)]
    assert [(n.code, n.details["truncated"]) for n in notes] == [("", 0), ("text_loss", 1)]


@pytest.mark.parametrize("kind", [FrozenTeacher, EncoderModel, Transformer])
def test_fractions_at_the_default_limit(bert, kind):
    (note,) = measure_text_loss("", kind(name=bert), TEXTS[:2], TEXTS[2:])
    assert note.details == LOSS


def test_saved_student_and_topic_encoder_are_measured(bert, tmp_path):
    EncoderModel(name=bert).build(2, seed=0, public_inputs=(), fit_inputs=()).save(tmp_path, "xy")
    assert next(measure_text_loss("", FrozenTeacher(name=str(tmp_path)), (), TEXTS)).details == LOSS
    assert next(check_encoders([bert], TEXTS)).details == LOSS | {"role": "encoder"}


def test_models_without_a_pretrained_limit_are_measured(bert):
    assert next(measure_text_loss("", Transformer(), (), TEXTS)).details["truncated"] == 0.5
    (note,) = measure_text_loss("", BagOfWords(), ["A, b"], ["a c", "d"])
    assert (note.code, note.details["unknown"]) == ("text_loss", 0.75)


@pytest.mark.slow
def test_check_warns_about_a_script_that_the_encoder_lacks(bert, tmp_path):
    config = scenario(tmp_path, (FOOD, SPORT), "", student={"model": "encoder", "name": bert})
    plan = make_plan(config)
    (warning,) = (note for note in plan.warnings if note.code == "text_loss")
    assert warning.details == {"role": "student", "truncated": 0, "dropped": 0, "unknown": 1}
    assert MULTILINGUAL in warning
    assert dict(plan.data)["text"].details == warning.details | {"role": "teacher", "unknown": 0}
    assert codes(server_setup(config, 0).prepare(RunDirectory(config.folder() / "0"))) == [
        "text_loss"
    ]


def text_loss(lines):
    return [line for line in lines if getattr(line, "code", "") == "text_loss"]


@pytest.mark.parametrize("route", ["public", "synthetic", "dp"])
def test_shared_encoder_gets_one_warning_whose_figures_are_not_shared(bert, tmp_path, route):
    encoder = {"model": "encoder", "name": bert}
    tables = {"student": encoder, "teacher": encoder}
    if route == "dp":
        tables["privacy"] = {"epsilon": 8}
    plan = make_plan(scenario(tmp_path, (FOOD, SPORT), "", public=route == "public", **tables))
    (warning,) = text_loss(plan.warnings)
    assert (warning.details["role"], warning.details["unknown"]) == ("teacher and student", 1)
    assert not any(map(str.isdigit, warning.shareable))


@pytest.mark.slow
@pytest.mark.parametrize("route", ["folder", "pipeline", "zero-shot"])
def test_distill_checks_the_tokenizers_of_its_teachers(bert, route):
    teacher = bert
    if route == "pipeline":
        teacher = pipeline("text-classification", bert)
    elif route == "zero-shot":
        teacher = pipeline("zero-shot-classification", bert, candidate_labels=["a", "b"])
    for texts, expected in ((TEXTS, [LOSS | {"role": "teachers['x']"}]), (["a b", "b"] * 2, [])):
        with warnings.catch_warnings(record=True, action="always") as caught:
            fedkd.distill({"x": teacher}, texts, {"max_steps": 1}, method="cross-entropy")
        notices = text_loss(warning.message.args[0] for warning in caught)
        assert [notice.details for notice in notices] == expected


def test_deployed_client_checks_its_teacher_and_the_jobs_student(bert, tmp_path):
    client = deploy_reviews(tmp_path / "deployment")
    assert not text_loss(check_client(client))
    job = submit(client.parents[1], f"student={{ model = 'encoder', name = '{bert}' }}")
    receive_job(client, job.to_bytes())
    assert [line.details["role"] for line in text_loss(review_job(client, job.id))] == ["student"]
    configure(client, teacher={"model": "encoder", "name": bert})
    for lines in (check_client(client), review_job(client, job.id)):
        assert [line.details["role"] for line in text_loss(lines)] == ["teacher"]


def pretrained_with(bert, folder, vocab_size):
    """Return a model whose tokenizer knows "word" and "pieces", and spells other Latin words."""
    known = ["[PAD]", "[UNK]", "[CLS]", "[SEP]", "[MASK]", "word", "pieces", "##pieces"]
    known += [prefix + letter for prefix in ("", "##") for letter in ascii_lowercase]
    known += [f"unused{index}" for index in range(vocab_size - len(known))]
    shutil.copytree(bert, folder, dirs_exist_ok=True)
    BertTokenizer(vocab={word: i for i, word in enumerate(known)}).save_pretrained(folder)
    return Transformer(name=str(folder))


def test_shattered_words_suggest_another_language(bert, tmp_path):
    model = pretrained_with(bert, tmp_path, 1000)
    (note,) = measure_text_loss("", model, ["word, haus"] * 100, ())
    assert (note.code, note.details["pieces_per_word"]) == ("text_loss", 2.5)
    assert MULTILINGUAL in note
    long_words, no_words, few_words = ["wordpieces"] * 200, ["word @haus a/b"] * 200, ["haus"] * 9
    for texts in (long_words, no_words, few_words):
        assert "pieces_per_word" not in next(measure_text_loss("", model, texts, ())).details


def test_multilingual_model_is_not_told_to_become_one(bert, tmp_path, monkeypatch):
    monkeypatch.setattr("fedkd.models.coverage.text_loss.MIN_MULTILINGUAL_VOCABULARY", 1000)
    model = pretrained_with(bert, tmp_path, 1000)
    (latin,), (thai,) = (measure_text_loss("", model, [x] * 200, ()) for x in ("haus", "ข้าว"))
    assert (latin.code, thai.code) == ("", "text_loss")
    assert MULTILINGUAL not in thai


def test_suggested_encoder_knows_the_script_and_reads_the_whole_text():
    assert suggest_encoder(["चाय और पानी"]) == suggest_encoder(["足球" * 50]) == MULTILINGUAL
    assert not any(map(suggest_encoder, ([], ["ሰላም ዓለም"], ["足球" * 300], ["word " * 300])))


def test_advice_on_truncation_names_only_settings_that_help(bert):
    assert "max_length" not in next(check_encoders([bert], TEXTS))  # Topics have no such key.
