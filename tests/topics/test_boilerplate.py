"""Footers and forms do not become topics, and nothing of them leaves their site."""

import pickle
from pathlib import Path

import numpy as np
import pytest

import fedkd
from fedkd.app.deploy.approval.decisions import review_job
from fedkd.app.run.run_files import prepare_run
from fedkd.data.boilerplate import separate_boilerplate
from fedkd.federation.run_directory import PRIVATE_LOG
from fedkd.generators.word_sketch import WordSketch
from fedkd.topics.config import PreprocessingConfig
from fedkd.topics.data.words import Documents
from fedkd.topics.encoder import embed_texts
from tests.app.deploy.federation import allow, set_policy
from tests.app.deploy.jobs import run_job, submit
from tests.app.deploy.topic_deployment import NAMES, make_topic_deployment, set_data
from tests.errors import codes, raises
from tests.topics.requests import take
from tests.topics.small_run import ALGORITHMS, of_sites, themed_sites, themes_of
from tests.topics.synthetic import themed_texts

EIGHT_WORDS = "Please never forward this note to anyone outside"
SIXTEEN_WORDS = f"{EIGHT_WORDS} our firm unless its author agrees in writing"


def own_texts(count: int) -> list[str]:
    """Return texts that share no word."""
    return [" ".join(f"{letter}{index}" for letter in "abcde") + "." for index in range(count)]


def contents(texts, people=()) -> list[str]:
    return [text.content for text in separate_boilerplate(texts, people)]


def signed_sites():
    """Return the themed sites, each with a footer of its own whose words all start with "zq"."""
    footers = [" ".join(f"Zq{site}{letter}" for letter in "abcdefghijkl") for site in "xyz"]
    return {
        name: frame.assign(text=frame["text"] + "\n" + footer)
        for name, frame, footer in zip(NAMES, themed_sites().values(), footers, strict=True)
    }


def files_with_footers(folder: Path) -> set[str]:
    files = (file for file in folder.rglob("*") if file.is_file())
    return {file.name for file in files if b"zqxa zqxb" in file.read_bytes().lower()}


@pytest.mark.parametrize(
    ("template", "needed"),
    [
        (f"{{}} {SIXTEEN_WORDS}", 6),
        (f"{{}} {EIGHT_WORDS}", 30),
        ("{}\nRegards", 75),
        ("{} Sent from my phone", 75),
        ("Mail from outside, beware: {}", 75),
    ],
)
def test_passage_is_removed_from_the_documented_share_of_texts(template, needed):
    plain = own_texts(300)
    texts = [*map(template.format, plain[:needed]), *plain[needed:]]
    assert contents(texts) == plain
    texts[0] = plain[0]
    assert contents(texts) == texts


def test_passage_needs_five_people():
    texts = [f"{text} {SIXTEEN_WORDS}" for text in own_texts(20)]
    assert contents(texts, list("abcd" * 5)) == texts
    assert contents(texts, list("abcde" * 4)) == own_texts(20)


def test_rare_word_neither_hides_a_passage_nor_becomes_part_of_it():
    texts = [
        f"{text} Thanks from all of us, Name{index}, and do come back soon."
        for index, text in enumerate(own_texts(9))
    ]
    assert contents(texts) == [f"{text} Name{index}," for index, text in enumerate(own_texts(9))]


@pytest.mark.parametrize("footer", ["", f"\n{SIXTEEN_WORDS}"])
def test_common_end_of_a_sentence_is_content(footer):
    ends = ["with my new card", "", ""]
    plain = [f"{text[:-1]} {ends[index % 3]}".strip() for index, text in enumerate(own_texts(30))]
    assert contents([text + footer for text in plain]) == plain


def test_near_duplicates_are_content():
    alerts = [f"{SIXTEEN_WORDS} host{index}" for index in range(20)]
    assert contents([*alerts, *own_texts(20)]) == [*alerts, *own_texts(20)]


def test_passages_of_a_site_are_removed_from_each_new_text_on_its_own():
    *known, new = own_texts(21)
    found = fedkd.Boilerplate.find(f"{text}\n{SIXTEEN_WORDS}" for text in known)
    for footers in (found, pickle.loads(pickle.dumps(found))):
        assert footers.remove([f"{new}\n{SIXTEEN_WORDS}"]) == [new]
        others = [f"{text}\nSent from my phone" for text in known]
        assert footers.remove(others) == others
    assert "firm" not in repr(found)


def test_message_is_kept_although_many_replies_quote_it():
    replies = [f"{text}\n{SIXTEEN_WORDS}" for text in own_texts(20)]
    assert fedkd.Boilerplate.find(replies).remove([SIXTEEN_WORDS, None]) == [SIXTEEN_WORDS, ""]


def test_boilerplate_counts_people_and_refuses_other_inputs():
    texts = [f"{text} {SIXTEEN_WORDS}" for text in own_texts(20)]
    assert fedkd.Boilerplate.find(texts, np.arange(20) % 4).remove(texts) == texts
    assert fedkd.Boilerplate.find(texts, np.arange(20) % 5).remove(texts) == own_texts(20)
    with raises(ValueError, key="groups"):
        fedkd.Boilerplate.find(texts, ["ann"])
    with raises(TypeError, key="texts"):
        fedkd.Boilerplate.find(texts).remove(texts[0])


def test_mails_with_only_a_footer_do_not_release_its_words():
    texts = [f"{text}\n{SIXTEEN_WORDS}" for text in [*own_texts(20), *map(str, range(5))]]
    assert "firm" not in Documents.read(texts, PreprocessingConfig()).frequencies()


def test_text_with_nothing_left_cannot_fill_a_group(tiny_bert):
    lengths = np.linalg.norm(embed_texts(str(tiny_bert), ["", "a text"]), axis=1)
    np.testing.assert_allclose(lengths, [0, 1])


def test_footer_does_not_lift_a_rare_word_over_the_threshold(tmp_path):
    frame = themed_texts({"ice": 20, "elk": 20})
    frame.loc[:3, "text"] = "Forward " + frame["text"][:4]
    frame.loc[:4, "text"] = "Overdue " + frame["text"][:5]
    sites = themed_sites() | {"north": frame.assign(text=frame["text"] + "\n" + SIXTEEN_WORDS)}
    run = prepare_run(of_sites(tmp_path, {"data.test_size": 0}, sites=sites), 0)
    counts, _ = WordSketch(2000, 6000).decode(take(run.client(0), "common_words").arrays["sketch"])
    assert {w: n for w, n in counts.items() if not w.startswith(("ice", "elk"))} == {"overdue": 5}


@pytest.mark.slow
@pytest.mark.parametrize("name", ALGORITHMS)
def test_footers_change_neither_topics_nor_controls_nor_assignments(tmp_path, name):
    sites = {"plain": dict(zip(NAMES, themed_sites().values(), strict=True))}
    sites["signed"] = signed_sites()
    # Each footer is then in five of the test documents, and in five of the public ones.
    changes = [ALGORITHMS[name], {"data.test_size": 0.3}]
    plain, signed = (fedkd.run(of_sites(tmp_path / k, *changes, sites=sites[k])) for k in sites)
    assert signed.student.top_words() == plain.student.top_words()
    assert len(signed.table) == 3 + (name == "topic-distillation")
    assert signed.table.equals(plain.table)
    new = sites["plain"][NAMES[1]]["text"]
    signed_texts = new + "\nIcea iceb icec iced"  # words of a topic
    cleaned = fedkd.Boilerplate.find(signed_texts).remove(signed_texts)
    proportions = signed.student.transform(cleaned)
    np.testing.assert_array_equal(proportions, plain.student.transform(new))
    assert "boilerplate" not in codes(plain.warnings)
    assert any("Zqxa Zqxb" in warning for warning in signed.warnings)
    data = {"private.jsonl", "test.jsonl", "transfer.jsonl"}
    assert files_with_footers(tmp_path / "signed/runs") <= {*data, f"{PRIVATE_LOG}.jsonl"}


@pytest.mark.slow
def test_deployed_site_keeps_its_footer_and_its_warning(tmp_path):
    root = make_topic_deployment(tmp_path, of_sites(tmp_path), None)
    for name, frame in signed_sites().items():
        frame.to_csv(root / "clients" / name / "own.csv")
        set_data(root / "clients" / name, "own.csv")
        set_policy(root / "clients" / name, allow("cluster_sums"))
    job = submit(root, "data={}", "clients={count=3}")
    run = run_job(root, job)
    assert "boilerplate" in codes(review_job(root / "clients" / NAMES[0], job.id))
    assert "boilerplate" not in codes(run.warnings())
    assert not files_with_footers(root / "server")
    student = fedkd.load_student(run.root)
    assert len(themes_of(student)) == 4
    assert not any(word.startswith("zq") for word in student.vocabulary)


@pytest.mark.slow
@pytest.mark.parametrize("privacy", [{}, {"epsilon": 3}])
def test_classifier_under_dp_only_warns(tmp_path, privacy):
    for name, frame in signed_sites().items():
        frame.to_csv(tmp_path / f"{name}.csv", index=False)
    scenario = {
        "data": {"source": [str(tmp_path / f"{name}.csv") for name in NAMES]},
        "privacy": privacy,
    }
    assert ("boilerplate" in codes(fedkd.plan(scenario).warnings)) == bool(privacy)
