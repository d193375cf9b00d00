"""A sample gets the label of most of its annotators."""

import json

import pytest

from fedkd.data.readers.sources import read_table, resolve_sources
from fedkd.data.readers.tables import ColumnNames
from fedkd.data.roles.choices import choose_roles
from fedkd.data.roles.data_profile import ColumnRoles, read_tables
from fedkd.data.roles.questions import check_label_lists
from tests.tickets import tickets


def task(*votes):
    results = [{"from_name": "topic", "value": {"choices": list(vote)}} for vote in votes]
    return {"data": {"text": "Where is it?"}, "annotations": [{"result": [r]} for r in results]}


def test_the_majority_wins_and_ties_are_dropped_and_counted(tmp_path):
    tasks = [task("a", "b", "b"), task("a", "b"), task("", "", "c"), task("a", "b", "c")]
    (tmp_path / "a.json").write_text(json.dumps(tasks))
    table, (warning,) = read_table(tmp_path / "a.json", "a", ColumnNames(label="topic"))
    assert table.label == ("b", "c")
    assert warning.details == {"rows": [2, 4], "count": 2}
    optional = ColumnNames(label="topic", label_required=False)
    assert read_table(tmp_path / "a.json", "a", optional)[0].label == ("b", "", "c", "")


def test_list_that_repeats_a_label_holds_votes(tmp_path):
    votes = [["a", "b", "b"], ["a", "a"], ["a", "b", "a", "b"]]
    assert not check_label_lists("label", votes, is_chosen=False)
    (tmp_path / "a.json").write_text(json.dumps([{"text": "Hi", "label": v} for v in votes]))
    table, (warning,) = read_table(tmp_path / "a.json", "a", ColumnNames(label="label"))
    assert table.label == ("b", "a") and warning.details["rows"] == [3]


def guess_label(file):
    tables = read_tables(resolve_sources(str(file)), ColumnRoles(None, None, ""))
    return choose_roles(tables, ColumnRoles(None, None, ""))[0].label


@pytest.mark.parametrize("suffix", [".parquet", ".csv"])
@pytest.mark.parametrize(("a", "b"), [("billing", "login"), (1, 5)])
def test_responses_in_argilla_decide_and_never_its_suggestion(tmp_path, suffix, a, b):
    rows = tickets([a, b], 40).drop(columns="label").assign(status="completed")
    rows["topic.responses"] = [[a], [b, a, b], [a, b], [None, b]] * 10
    rows["topic.responses.users"] = [["ann"]] * 40
    rows["topic.suggestion"] = [b, a] * 20
    rows["topic.suggestion.score"] = [0.5, 0.6, 0.7, 0.9] * 10
    file = tmp_path / f"export{suffix}"
    rows.to_csv(file, index=False) if suffix == ".csv" else rows.to_parquet(file)
    assert guess_label(file) == "topic.responses"
    table, (warning,) = read_table(file, "export", ColumnNames(label="topic.responses"))
    assert table.label == (str(a), str(b), str(b)) * 10
    assert warning.details["count"] == 10


@pytest.mark.parametrize(
    ("columns", "expected"),
    [
        (["predicted_label", "score", "queue"], "queue"),
        (["model_label", "class"], "class"),
        (["gpt4_label", "class"], "class"),
        (["label.suggestion", "label.suggestion.score"], None),
    ],
)
def test_output_of_a_model_is_not_guessed_as_the_label(tmp_path, columns, expected):
    cells = {name: [0.5, 0.9] * 20 if "score" in name else ["x", "y"] * 20 for name in columns}
    tickets([0, 1], 40).drop(columns="label").assign(**cells).to_csv(
        tmp_path / "a.csv", index=False
    )
    assert guess_label(tmp_path / "a.csv") == expected


@pytest.mark.parametrize("question", ["topic", "label"])
def test_annotators_overrule_a_label_that_was_imported_into_label_studio(tmp_path, question):
    tasks = []
    for index, text in enumerate(tickets([0, 1], 30).text):
        result = [{"from_name": question, "value": {"choices": ["ab"[index % 2]]}}]
        annotations = [{"result": result}] if index < 20 else []
        tasks.append({"data": {"text": text, "label": "xy"[index % 2]}, "annotations": annotations})
    file = tmp_path / "tasks.json"
    file.write_text(json.dumps(tasks))
    table, _ = read_table(file, "tasks", ColumnNames(label=guess_label(file), on_bad_rows="drop"))
    assert table.label == ("a", "b") * 10
