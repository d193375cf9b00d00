"""Tests of tokenization in many scripts, and of everything that depends on it."""

import unicodedata

import numpy as np
import pytest
from onnxruntime import InferenceSession
from sklearn.feature_extraction.text import ENGLISH_STOP_WORDS

from fedkd.data.checks.domain_shift import domain_auc
from fedkd.data.schema import DataSchema
from fedkd.data.schema.draft import draft_schema, infer_type
from fedkd.data.types.text import Texts
from fedkd.errors import DataError, ModelError
from fedkd.generators.column_partitions import word_presence
from fedkd.models.bow.model import BagOfWords
from fedkd.models.tabular.preprocessing import TableEncoder
from fedkd.text import TOKEN, UNSPACED_RUN, WORD, find_words, normalize, normalize_text, tokenize
from fedkd.topics.config import PreprocessingConfig
from fedkd.topics.data.words import Documents, check_stop_words
from tests.errors import raises
from tests.scripts import FOOD, SPORT, random_texts

TOKENS = {
    "वह चाय, खिलाड़ी।": "वह चाय , खिलाड़ी ।",
    "আমি বাংলা தமிழ் مُحَمَّد 한국어": "আমি বাংলা தமிழ் مُحَمَّد 한국어",
    "می\u200cروم ශ්\u200dරී end\u200d": "می\u200cروم ශ්\u200dරී end",
    "\ufeffco\xadop a\u200bb \u200fＡＢ ﬁn İyi Bạn": "coop a b ab fin iyi bạn",
    "我用iPhoneケースとｶﾞﾗｽ": "我 用 iphone ケース と ガラス",
    "เราไม่ดี": "เรา ไม่ ดี",
    "❤\ufe0f👩\u200d💻": "❤ 👩 💻",
}


MIXED = [
    *TOKENS,
    "",
    "123",
    "足球赛",
    *random_texts([*"".join(TOKENS), *FOOD, *"1_\n\x1c\x85½´𠮷ຳ"], 300),
]


@pytest.mark.parametrize("form", ["NFC", "NFD", "NFKD"])
def test_tokens_keep_marks_and_joiners_in_any_normal_form(form):
    for text, expected in TOKENS.items():
        assert tokenize(unicodedata.normalize(form, text)) == expected.split()


def test_ascii_fast_paths_match_the_general_rules():
    for text in random_texts([chr(code) for code in range(128)], 500):
        assert tokenize(text) == TOKEN.findall(text.lower())
        assert find_words(text) == find_words(f"{text} …")


def test_no_visible_character_is_lost():
    for text in MIXED:
        kept, whole = (
            [c for c in part if c.isprintable() and c != " "]
            for part in ("".join(tokenize(text)), normalize(text))
        )
        assert kept == whole


@pytest.mark.slow
def test_onnx_graph_and_snippet_reproduce_the_features():
    model = BagOfWords().build(2, seed=0, public_inputs=MIXED, fit_inputs=MIXED * 2)
    spec, names = model.export_spec(), {"np": np}
    exec(spec.snippet.replace('["a text"]', repr(MIXED)), names)
    session = InferenceSession(spec.preprocessor().SerializeToString())
    expected = model.as_dense().features(model.featurize(MIXED), np.arange(len(MIXED))).to_dense()
    # Alone, a text may have no token, or no word with trigrams, which leaves tensors empty.
    for rows in (slice(None), *(slice(row, row + 1) for row in range(len(MIXED)))):
        (actual,) = session.run(None, {"text": names["inputs"]["text"][rows]})
        np.testing.assert_allclose(actual[:, :-1], expected[rows], atol=1e-6)


def topic_words(text, **settings):
    return Documents.read([text], PreprocessingConfig(**settings)).words[0]


def test_topics_keep_words_as_written_except_custom_stop_words():
    words = ["bàn", "bán", "bạn", "ガラス", "カラス", "край", "सरकार", "किताब"]
    words += ["schon", "학교", "the"]
    text = " ".join([*words, "schön", "und"])
    assert topic_words(text, stop_words=["UND", "scho\u0308n"]) == words


def test_topics_keep_every_word_with_a_letter():
    assert topic_words("BRCA1, 5ht2 il_6 2024 ___ β2m") == ["brca1", "5ht2", "il_6", "β2m"]


def notes_schema(**vocabularies):
    fields = [{"name": n, "freeText": True, "vocabulary": v} for n, v in vocabularies.items()]
    return DataSchema.from_dict({"fields": fields})


@pytest.mark.parametrize(
    ("words", "separator"),
    [(["दिल", "दाल", "रात", "सुबह"], " "), (["发烧", "咳嗽", "医生", "今天"], ""), (FOOD, "")],
)
def test_notes_in_a_table_are_read_as_whole_words(words, separator):
    notes = random_texts(words, size=6, separator=separator)
    schema = draft_schema([{"notes": notes}])
    (column,) = schema.fields
    assert column.vocabulary == tuple(sorted(words))
    features = TableEncoder.from_schema(schema).transform({"notes": notes})
    assert features[:, 1:].tolist() == [[word in note for word in sorted(words)] for note in notes]
    found = word_presence(column.vocabulary, np.array(notes, object))
    assert all(found[word].tolist() == [word in note for note in notes] for word in words)


@pytest.mark.parametrize("pattern", ["a{}-1f-4c-9e-77", "https://a.org/b/c/{}", "患者{}"])
def test_identifiers_with_several_parts_are_not_free_text(pattern):
    assert infer_type("x", list(map(pattern.format, range(200)))).kind == "category"


def test_declared_words_are_normalized_and_phrases_refused():
    (column,) = notes_schema(notes=["Fever", "U\u0308bel"]).fields
    found = word_presence(column.vocabulary, np.array(["FEVER, übel"], object))
    assert found == {"fever": True, "übel": True}
    with raises(DataError, key="data.schema"):
        notes_schema(notes=["chest pain"])


@pytest.mark.slow
def test_onnx_graph_finds_the_words_of_raw_table_cells():
    parts = [
        *" ".join(TOKENS).split(),
        "मरी\u095b",
        "ΟΔΟΣ",
        "Straße",
        "m²",
        "5µg",
        "x_1",
        "u\u0308",
    ]
    parts.append("م\u0651\u064e")  # two marks, not in their canonical order
    texts = random_texts([*parts, *" ,\n\xa0" * 8], 300, size=5)
    texts += [unicodedata.normalize("NFD", text) for text in texts] + ["", "!"]
    words = sorted({w for text in texts for w in find_words(text) if not UNSPACED_RUN.match(w)})
    encoder = TableEncoder.from_schema(notes_schema(first=words, second=words[::-3]))
    session = InferenceSession(encoder.to_onnx().SerializeToString())
    for cells in (texts, [""], ["!"]):
        (actual,) = session.run(None, {"categories": np.array([cells, cells[::-1]], object).T})
        expected = encoder.transform({"first": cells, "second": cells[::-1]})
        np.testing.assert_array_equal(actual[:, 2:], expected[:, 2:])


def test_onnx_export_refuses_table_words_that_need_a_dictionary():
    with raises(ModelError, value="notes", code="unspaced_script"):
        TableEncoder.from_schema(notes_schema(notes=["发烧"])).to_onnx()


def test_topics_segment_thai():
    assert topic_words("".join(FOOD + SPORT)) == list(FOOD + SPORT)


def test_generated_texts_recombine_words_of_unspaced_scripts():
    texts = random_texts(SPORT, 20)
    for new in (
        Texts(texts).augment(20, np.random.default_rng(0)),
        Texts(texts).content_free(20, np.random.default_rng(0)),
    ):
        assert not any(" " in text or old in text for text in new for old in texts)
        assert {word for text in new for word in find_words(text)} == set(SPORT)


def test_domain_shift_is_detected_in_chinese():
    food, sport = Texts(random_texts("面包黄油米饭", 200)), Texts(random_texts("足球比赛队员"))
    assert domain_auc(food, sport) > 0.95
    assert domain_auc(food[:100], food[100:]) < 0.7


def test_duplicates_ignore_invisible_characters_but_not_accents():
    assert normalize_text("\u200eCa\xadfe\u0301\u200b  x\u200cy") == "café xy"


GERMAN = "der trainer ist in dem stadion und die mannschaft war so am ball"
ENGLISH = "the coach was in the stadium and his team had the ball"


@pytest.mark.parametrize(
    ("stop_words", "expected"),
    [(True, [["german"]]), (["der", "die"], [["english"]]), (["der", "the"], []), (False, [])],
)
def test_sources_that_the_stop_words_do_not_fit_are_named(stop_words, expected):
    sources = {"german": [GERMAN] * 100, "english": [ENGLISH] * 100}
    notices = check_stop_words(PreprocessingConfig(stop_words=stop_words), sources)
    assert [
        notice.details["sources"] for notice in notices if notice.code == "stop_words_mismatch"
    ] == expected


def test_list_that_lets_english_stop_words_through_warns():
    sources = {"german": [f"coach {GERMAN}"] * 100, "english": [ENGLISH] * 100}
    (notice,) = check_stop_words(PreprocessingConfig(stop_words=["coach"]), sources)
    assert (notice.code, notice.details["sources"]) == ("english_stop_words", ["english"])
    advised = PreprocessingConfig(stop_words=["coach", *ENGLISH_STOP_WORDS])
    assert not list(check_stop_words(advised, sources))


def test_ascii_shortcuts_agree_with_the_patterns_for_all_scripts():
    rng = np.random.default_rng(0)
    for codes in rng.integers(128, size=(300, 40)):
        text = "".join(map(chr, codes))
        assert tokenize(text) == TOKEN.findall(text.lower())
        assert find_words(text) == WORD.findall(text.lower())
