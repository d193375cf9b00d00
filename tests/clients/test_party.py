"""A party's teacher: trained once, asked once, and the same bytes for the same question."""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path

import numpy as np
import pytest

from clients.classification.party import ClassifierParty
from clients.party import Party, open_party
from fedkd.arrays import Float32Array
from fedkd.errors import DataError, PolicyError, ReleaseError
from fedkd.files import read_json, write_json
from fedkd.models.sentence_encoder import SentenceEncoder
from fedkd.protocol.release import fingerprint
from fedkd.run_folder import RunFolder
from fedkd.subclass.assignment import Split
from fedkd.subclass.question import encode_membership
from tests.clients.conftest import DeployedParty
from tests.tiny_bert import write_tiny_bert


@pytest.fixture
def party(folder) -> Party:
    return open_party(folder.party(0))


@pytest.fixture
def teacher(party) -> ClassifierParty:
    return ClassifierParty(party)


def test_answers_are_slices_of_one_reading(party, teacher):
    texts = party.public_texts("transfer")
    known = fingerprint(texts)
    whole = teacher.answer("transfer", (0, len(texts)), known)
    trained = (party.folder / "teacher.json").stat().st_mtime_ns
    part = ClassifierParty(open_party(party.folder)).answer("transfer", (10, 20), known)
    np.testing.assert_array_equal(part.arrays["probs"], whole.arrays["probs"][10:20])
    assert part.rows == (10, 20) and part.label_id == fingerprint(party.config.labels)
    assert teacher.train() and (party.folder / "teacher.json").stat().st_mtime_ns == trained


def test_a_real_party_embeds_each_text_once_for_all_its_runs(
    prepared: RunFolder, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    embedded: Counter[str] = Counter()

    def count(encoder: SentenceEncoder, texts: Sequence[str]) -> Float32Array:
        embedded.update(texts)
        return np.array([[len(text)] * encoder.width for text in texts], np.float32)

    monkeypatch.setattr(SentenceEncoder, "embed_alike", count)
    here = DeployedParty(tmp_path / "state", prepared)
    bert = write_tiny_bert(tmp_path / "bert", ["a text"])
    for run in ("one/0", "one/1", "two/0"):
        home = here.home(run)
        teacher = {"model": "encoder", "name": bert, "steps": 1}
        write_json(home / "party.json", read_json(home / "party.json") | {"teacher": teacher})
        party = open_party(home)
        known = fingerprint(party.public_texts("transfer"))
        ClassifierParty(party).answer("transfer", (0, 50), known)
    texts = {text for name in ("private", "transfer") for text in party.texts(name)}
    assert embedded == Counter(texts)


@pytest.mark.parametrize("rows", [(0, 0), (5, 4), (-1, 3), (0, 151)])
def test_rows_that_are_not_there_are_refused(rows, party, teacher):
    known = fingerprint(party.public_texts("transfer"))
    with pytest.raises(ReleaseError, match="rows"):
        teacher.answer("transfer", rows, known)


def test_a_bias_vector_counts_or_averages_what_random_inputs_say(party, teacher):
    known = fingerprint(party.public_texts("transfer"))
    mean = teacher.bias(known).arrays["bias"]
    file = party.folder / "party.json"
    write_json(file, read_json(file) | {"bias": "argmax"})
    counts = ClassifierParty(open_party(party.folder)).bias(known).arrays["bias"]
    inputs, labels = party.config.bias_inputs, len(party.config.labels)
    np.testing.assert_allclose([mean.sum(), counts.sum()], 1, rtol=1e-5)
    assert counts.min() >= 1 / (inputs + labels) - 1e-9
    np.testing.assert_allclose(
        counts * (inputs + labels), np.rint(counts * (inputs + labels)), atol=1e-2
    )


def test_a_bias_vector_of_one_random_text_is_a_distribution_too(party):
    known = fingerprint(party.public_texts("transfer"))
    for seed in range(3):
        one = replace(party, config=replace(party.config, bias_inputs=1, seed=seed))
        bias = ClassifierParty(one).bias(known).arrays["bias"]
        assert bias.sum(dtype=float) == pytest.approx(1, abs=1e-6)


def test_without_private_rows_it_says_which_file_is_missing(party, teacher):
    (party.folder / "private.jsonl").unlink()
    with pytest.raises(DataError, match=r"private\.jsonl"):
        teacher.train()


def test_a_follow_up_question_needs_the_whole_consensus(party, teacher):
    known = fingerprint(party.public_texts("transfer"))
    fields = Split().fields() | {"kind": "subclasses", "name": "subclasses-0123456789ab"}
    with pytest.raises(ReleaseError, match="consensus"):
        teacher.follow_up(fields, (0, 5), known)


def test_a_real_party_answers_the_follow_up_questions_of_its_scenario_alone(party):
    teacher = ClassifierParty(replace(party, config=replace(party.config, deployed=True)))
    known = fingerprint(party.public_texts("transfer"))
    write_json(party.folder / "questions.json", [{"kind": "subclasses", **Split().fields()}])
    for kind, split, reason in (
        ("subclasses", Split(), "consensus"),
        ("embeddings", Split(), "agreed scenario"),
        ("subclasses", Split(subclasses=9), "agreed scenario"),
    ):
        fields = split.fields() | {"kind": kind, "name": f"{kind}-0123456789ab"}
        with pytest.raises(ReleaseError, match=reason):
            teacher.follow_up(fields, (0, 5), known)


def test_a_consensus_cannot_fill_the_disk_or_be_any_number_of_others(party):
    real = ClassifierParty(replace(party, config=replace(party.config, deployed=True)))
    asked = [{"kind": kind, **Split().fields()} for kind in ("subclasses", "embeddings")]
    write_json(party.folder / "questions.json", asked)

    def send(number: int, start: int, rows: int) -> object:
        block = encode_membership(np.zeros((rows, len(party.config.labels)), np.float16))
        name = f"subclasses-{number:012x}"
        return real.receive_consensus({"name": name, "start": start, "membership": block})

    taken = (0, 20, 40), (0, 20, 40), (1, 0, 150), (2, 0, 1)
    assert [send(*block) for block in taken] == [{"rows": rows} for *_, rows in taken]
    for start, rows in ((20, 39), (0, 21), (140, 11), (-1, 1), (10**9, 1)):
        with pytest.raises(ReleaseError, match="rows"):
            send(0, start, rows)
    with pytest.raises(PolicyError, match="one of the first 3"):
        send(3, 0, 150)
    stored = [file.name for file in (party.folder / "consensus").rglob("*.npy")]
    assert sorted(stored) == ["000000000000.npy", "000000000000.npy", "000000000020.npy"]
