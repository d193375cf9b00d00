"""Which test samples a simulation is scored on."""

import pandas as pd
import pytest

from fedkd.app.prepare.classifier_data import split_data
from fedkd.app.prepare.fairness import keep_fair_tests
from fedkd.app.prepare.folds import split_fold
from fedkd.app.scenario.load import parse_scenario
from tests.errors import codes
from tests.made_up_texts import made_up

TEXTS = made_up(500, 6)
TRAIN, NEW = TEXTS[:200], TEXTS[200:260]
NEAR = [f"{text} (update)" for text in TRAIN[:100]]
BROUGHT = {"model": "callable", "function": "tests.custom_teacher:guess_sentiment"}
DP = {"privacy": {"epsilon": 8}}


@pytest.fixture(autouse=True)
def _in_empty_directory(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def write(name, texts):
    labels = [["neg", "pos"][len(text.split()[0].strip("b")) % 2] for text in texts]
    pd.DataFrame({"text": texts, "label": labels}).to_csv(f"{name}.csv", index=False)
    return f"{name}.csv"


def scenario(source, data=None, **tables):
    transfer = {"source": write("public", TEXTS[480:])}
    data = {"source": source, "transfer": transfer, **(data or {})}
    return parse_scenario({"name": "a", "data": data, "clients": {"count": 2}} | tables)


def given(train, test, **tables):
    source = {"train": write("train", train), "test": write("test", test)}
    return split_data(scenario(source, **tables), 0)


def scored(data):
    return sorted(text for client in data.clients for text in client.test.text)


def verdicts(data):
    return [code for code in codes(data.warnings) if code in ("unfair_samples", "upper_bound")]


@pytest.mark.parametrize("tables", [{}, DP])
@pytest.mark.parametrize("seen", [TRAIN, NEAR])
def test_copies_and_near_copies_of_training_texts_are_not_scored(seen, tables):
    data = given(TRAIN, [*seen, *NEW], **tables)
    assert scored(data) == sorted(NEW) and verdicts(data) == ["unfair_samples"]
    assert sum(len(client.train) for client in data.clients) == len(TRAIN)


def test_too_few_fair_samples_give_only_upper_bounds():
    data = given(TRAIN, [*TRAIN, *NEW[:10]])
    assert len(scored(data)) == 210 and verdicts(data) == ["upper_bound"]


def test_small_test_set_keeps_its_fair_majority():
    assert scored(given(TRAIN, [*NEAR[:2], *NEW[:10]])) == sorted(NEW[:10])


def test_brought_teacher_may_know_what_was_in_the_training_file():
    test = [*TRAIN[:30], *NEW]
    assert scored(given(TRAIN, test)) == sorted(test)  # They leave the training set instead.
    assert scored(given(TRAIN, test, teacher=BROUGHT)) == sorted(NEW)
    assert not verdicts(given(TRAIN, NEW, teacher=BROUGHT))
    for data in ({}, {"cv": 2}):
        held_out = split_data(scenario(write("all", TRAIN), data, teacher=BROUGHT), 0)
        assert verdicts(held_out) == ["upper_bound"]


def test_brought_teacher_only_casts_doubt_on_its_own_site():
    source = [write("a", TEXTS[:100]), write("b", TEXTS[100:400])]
    tables = {
        "clients": {"count": 2, "partition": {"by": "source"}},
        "teacher": {"override": [{"clients": [0], **BROUGHT}]},
    }
    data = split_data(scenario(source, {"domain_column": "source"}, **tables), 0)
    assert [len(client.test) for client in data.clients] == [0, 60]


@pytest.mark.parametrize("cv", [None, 2])
def test_under_dp_held_out_texts_with_a_near_copy_in_training_are_not_scored(cv):
    settings = scenario(write("all", [*TEXTS[:400], *NEAR]), cv and {"cv": cv}, **DP)
    data = split_data(settings, 0)
    if cv:
        data = keep_fair_tests(settings, split_fold(data, 0, cv, 0), None, is_fold=True)
    train = {text.removesuffix(" (update)") for c in data.clients for text in c.train.text}
    test = {text.removesuffix(" (update)") for text in scored(data)}
    assert len(test) > 30 and not train & test and verdicts(data) == ["unfair_samples"]
