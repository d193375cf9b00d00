"""A sample gets the label of most of its annotators."""

import json

from fedkd.data.readers.sources import read_table
from fedkd.data.readers.tables import ColumnNames
from fedkd.data.roles.questions import check_label_lists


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
