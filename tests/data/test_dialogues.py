"""Utterances are read with those before them, whatever order the rows have."""

from __future__ import annotations

import pytest

from fedkd.data.federation import split_federation
from fedkd.data.readers.dialogues import join_context
from fedkd.errors import DataError
from fedkd.scenario.config import ClientsConfig, DataConfig, LabelsConfig
from fedkd.scenario.load import parse_scenario
from fedkd.task import make_plan

HEADER = ("text", "label", "dialogue_id", "utterance_id")


def test_latest_come_first_and_dialogues_stay_apart() -> None:
    texts, dialogues, turns = list("abcdx"), list("11112"), list("01230")
    assert join_context(texts, dialogues, turns, 2)[0] == [
        "a",
        "b [SEP] a",
        "c [SEP] b [SEP] a",
        "d [SEP] c [SEP] b",
        "x",
    ]
    backwards = join_context(texts[::-1], dialogues[::-1], turns[::-1], 2)[0]
    assert backwards[::-1] == join_context(texts, dialogues, turns, 2)[0]
    assert join_context(["a", "", "c"], ["1"] * 3, ["0", "1", "2"], 8)[0] == ["a", "", "c [SEP] a"]
    assert join_context(["a", "b"], ["", "1"], ["0", "two"], 8) == (["a", "b"], [0, 1])


def test_rows_whose_label_is_not_kept_are_context_all_the_same(write) -> None:
    words = (("low", "x"), ("mid", "y"), ("end", "z"))
    rows = [(f"{w} {n}", label, n, i) for n in range(9) for i, (w, label) in enumerate(words)]
    for split in ("train", "test", "validation"):
        write(f"talk/{split}.csv", [(f"{split} {t}", *rest) for t, *rest in rows], HEADER)
    folder = str(write("talk/labels.csv", []).parent)
    data = DataConfig(source=folder, context_turns=8, transfer={"from": "validation"})  # type: ignore[arg-type]
    federation = split_federation(data, LabelsConfig(keep=("x", "z")), ClientsConfig(count=1), 0)
    assert "train end 3 [SEP] train mid 3 [SEP] train low 3" in federation.clients[0].train.text
    assert not any(text.startswith("train mid") for text in federation.clients[0].train.text)
    tables = {
        "name": "talk",
        "data": {"source": folder, "context_turns": 2, "transfer": {"from": "validation"}},
        "clients": {"count": 1},
        "method": [{"name": "cross-entropy"}],
    }
    advice = "data.context_turns=2 mixes an utterance"
    assert any(advice in text for text in make_plan(parse_scenario(tables)).warnings)
    encoder = {"student": {"model": "transformer"}}
    assert advice not in str(make_plan(parse_scenario(tables | encoder)).warnings)


def test_dialogues_without_turn_numbers_are_refused(write) -> None:
    data = {"context_turns": 8, "transfer": {"from": "validation"}}
    folder = str(write("a/train.csv", [("hi", "x", 1)], HEADER[:3]).parent)
    for split in ("test", "validation"):
        write(f"a/{split}.csv", [("hi", "x", 1)], HEADER[:3])
    with pytest.raises(DataError, match=r"data\.turn_column='utterance_id' to be a column"):
        split_federation(
            DataConfig(source=folder, **data), LabelsConfig(), ClientsConfig(count=1), 0
        )  # type: ignore[arg-type]
    for split in ("train", "test", "validation"):
        write(f"a/{split}.csv", [("hi", "x", 1, 0), ("ho", "y", 1, "")], HEADER)
    with pytest.raises(DataError, match="no dialogue or no turn number: 2"):
        split_federation(
            DataConfig(source=folder, **data), LabelsConfig(), ClientsConfig(count=1), 0
        )  # type: ignore[arg-type]


def test_private_dialogues_are_not_told_by_transfer_rows() -> None:
    tables = {"name": "a", "clients": {"count": 1}, "method": [{"name": "knot"}]}
    with pytest.raises(Exception, match=r"data\.context_turns=8 to be 0 where transfer rows"):
        parse_scenario(tables | {"data": {"source": "meld", "context_turns": 8}})
