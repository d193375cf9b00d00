"""Appending previous dialogue turns to utterances as context."""

from __future__ import annotations

from fedkd.app.run.task_type import make_plan
from fedkd.app.scenario.load import parse_scenario
from fedkd.data.clients_config import ClientsConfig
from fedkd.data.config import DataConfig, LabelsConfig
from fedkd.data.federated_data import split_federation
from fedkd.data.readers.cleaning import join_context
from fedkd.errors import DataError, PolicyError, ScenarioError
from tests.errors import codes, raises

HEADER = ("text", "label", "dialogue_id", "utterance_id")


def test_previous_turns_are_appended_most_recent_first_from_the_same_dialogue() -> None:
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


def test_dialogue_turns_of_excluded_classes_remain_as_context(write) -> None:
    words = (("low", "x"), ("mid", "y"), ("end", "z"))
    rows = [(f"{w} {n}", label, n, i) for n in range(9) for i, (w, label) in enumerate(words)]
    for split in ("train", "test", "validation"):
        write(f"talk/{split}.csv", [(f"{split} {t}", *rest) for t, *rest in rows], HEADER)
    folder = str(write("talk/labels.csv", []).parent)
    data = DataConfig(source=folder, context_turns=8, transfer={"from": "validation"})  # type: ignore[arg-type]
    federation = split_federation(data, LabelsConfig(keep=("x", "z")), ClientsConfig(count=1), 0)
    assert "train end 3 [SEP] train mid 3 [SEP] train low 3" in federation.clients[0].train.inputs
    assert not any(text.startswith("train mid") for text in federation.clients[0].train.inputs)
    tables = {
        "name": "talk",
        "data": {"source": folder, "context_turns": 2, "transfer": {"from": "validation"}},
        "clients": {"count": 1},
        "method": [{"name": "cross-entropy"}],
    }
    assert "bow_with_context" in codes(make_plan(parse_scenario(tables)).warnings)
    encoder = {"student": {"model": "transformer"}}
    assert "bow_with_context" not in codes(make_plan(parse_scenario(tables | encoder)).warnings)
    with raises(PolicyError, key="data.context_turns"):  # One turn is part of several records.
        make_plan(parse_scenario(tables | {"privacy": {"epsilon": 3}}))


def test_rejects_dialogues_without_turn_numbers(write) -> None:
    data = {"context_turns": 8, "transfer": {"from": "validation"}}
    folder = str(write("a/train.csv", [("hi", "x", 1)], HEADER[:3]).parent)
    for split in ("test", "validation"):
        write(f"a/{split}.csv", [("hi", "x", 1)], HEADER[:3])
    with raises(DataError, key="data.turn_column", value="utterance_id"):
        split_federation(
            DataConfig(source=folder, **data), LabelsConfig(), ClientsConfig(count=1), 0
        )  # type: ignore[arg-type]
    for split in ("train", "test", "validation"):
        write(f"a/{split}.csv", [("hi", "x", 1, 0), ("ho", "y", 1, "")], HEADER)
    with raises(DataError, code="bad_rows", value=[2, 2, 2]):
        split_federation(
            DataConfig(source=folder, **data), LabelsConfig(), ClientsConfig(count=1), 0
        )  # type: ignore[arg-type]


def test_rejects_context_turns_if_transfer_set_comes_from_private_dialogues() -> None:
    tables = {"name": "a", "clients": {"count": 1}, "method": [{"name": "knot"}]}
    with raises(ScenarioError, key="data.context_turns", value=8):
        parse_scenario(tables | {"data": {"source": "meld", "context_turns": 8}})
