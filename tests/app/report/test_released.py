"""What a model card and a run's summary say has left the clients."""

from fedkd.app.report.model_cards import describe_released
from server.evaluation.result_file import released_contents


def entry(kind, num_rows, digest):
    return {"client": "a", "kind": kind, "set": "s", "row_range": [0, num_rows], "sha256": digest}


def test_card_counts_every_round_but_no_replay():
    entries = [entry("probabilities", 250, digest) for digest in ("first", "second", "second")]
    entries += [entry("validation", 1, digest) for digest in ("first", "second")]
    assert describe_released(entries)["a"] == "probabilities (500 samples), validation"


def test_pseudo_subclasses_count_as_embeddings():
    subclasses = {"kind": "subclasses", "arrays": {"subclasses": {}}}
    assert released_contents([subclasses], {}) == ["embeddings"]


def test_card_counts_equal_releases_for_each_client():
    entries = [entry("probabilities", 250, "same") | {"client": name} for name in "ab"]
    assert describe_released(entries) == dict.fromkeys("ab", "probabilities (250 samples)")
