"""Stored texts are parsed once, and never served stale."""

from fedkd.data.types.storage import load_dataset, write_dataset
from fedkd.data.types.text import Texts


def test_rows_are_reused_only_while_the_file_has_the_same_contents(tmp_path):
    file = tmp_path / "private.jsonl"
    write_dataset(file, Texts(["mild\u2028fever"]), label=[0])
    first = load_dataset(file)
    first["label"][0] = 7
    second = load_dataset(file)
    assert second == {"inputs": ("mild\u2028fever",), "label": [0]}
    assert second["inputs"][0] is first["inputs"][0]
    write_dataset(file, Texts(["mild\u2028cough"]), label=[1])
    assert load_dataset(file) == {"inputs": ("mild\u2028cough",), "label": [1]}
