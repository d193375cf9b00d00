"""Teachers of every kind in one federation, and clients that hold too little."""

from __future__ import annotations

import csv
import shutil
from collections import Counter
from collections.abc import Sequence
from pathlib import Path

import numpy as np
import pytest
from transformers import AutoModelForSequenceClassification, AutoTokenizer

from fedkd import load_student
from fedkd._utils.arrays import Float32Array
from fedkd._utils.files import read_json, read_rows
from fedkd.errors import FedkdError, ModelError
from fedkd.experiment.prepare import prepare_run
from fedkd.experiment.runner import open_engine, run_scenario, run_seed
from fedkd.models.hf.sentence_encoder import SentenceEncoder
from fedkd.scenario.load import load_scenario
from fedkd.task import make_plan
from tests.system.small import run, small
from tests.tiny_bert import write_tiny_bert

TINY = {"num_layers": 1, "hidden_size": 16, "num_heads": 2, "vocab_size": 300, "max_length": 24}


@pytest.fixture(scope="module")
def bert(tmp_path_factory) -> str:
    return write_tiny_bert(tmp_path_factory.mktemp("bert"), ["the day was long and calm"] * 20)


def test_bow_encoder_and_transformer_teach_one_student(bert, tmp_path):
    teacher = {
        "model": "bow",
        "epochs": 2,
        "override": [
            {"clients": [1], "model": "encoder", "name": bert, "hidden_size": 8},
            {"clients": [2], "model": "transformer", **TINY},
            {"clients": ["work"], "model": "transformer", "name": bert, "max_length": 24},
        ],
    }
    student = {"model": "transformer", "epochs": 2, **TINY}
    method = [{"name": "knot", "weights": "confidence"}, {"name": "cross-entropy"}]
    scenario = small(tmp_path, teacher=teacher, student=student, method=method)
    folder = run(scenario)
    result = read_json(folder.result)
    kinds = [client["teacher"] for client in result["clients"].values()]
    assert kinds == ["bow", "encoder", "transformer", "transformer"]
    assert set(result["methods"]) == {
        "knot/mixture/confidence",
        "cross-entropy",
        "entropy-matched/knot/mixture/confidence",
    }
    plain = AutoModelForSequenceClassification.from_pretrained(folder.root / "student")
    assert AutoTokenizer.from_pretrained(folder.root / "student")
    assert list(plain.config.id2label.values()) == result["class_names"]


def test_static_embeddings_teach_and_learn(bert, tmp_path):
    model = {"model": "static", "name": bert, "epochs": 1}
    method = [{"name": "cross-entropy"}]
    folder = run(small(tmp_path, teacher=model, student=model, method=method))
    result = read_json(folder.result)
    assert {client["teacher"] for client in result["clients"].values()} == {"static"}
    assert (
        load_student(folder.root / "student").predict(["what a day"]).labels[0]
        in result["class_names"]
    )


def test_a_run_embeds_each_public_text_once_for_server_clients_and_seeds(
    bert, tmp_path, monkeypatch
):
    embedded: Counter[str] = Counter()

    def count(encoder: SentenceEncoder, texts: Sequence[str]) -> Float32Array:
        embedded.update(texts)
        return np.array(
            [[len(text), *range(encoder.embedding_dim - 1)] for text in texts], np.float32
        )

    monkeypatch.setattr(SentenceEncoder, "embed_batch_invariant", count)
    model = {"model": "encoder", "name": bert, "hidden_size": 0, "max_steps": 1}
    scenario = small(tmp_path, teacher=model, student=model, seeds=[0, 1])
    known: set[str] = set()
    for seed in scenario.seeds:
        folder = prepare_run(scenario, seed)
        embedded.clear()  # a few texts were tried
        with open_engine(scenario) as grid_for:
            run_seed(scenario, seed, grid_for)
        sets = (read_rows(folder.public / f"{name}.jsonl") for name in ("transfer", "test"))
        public = {text for rows in sets for text in rows["text"]}
        assert {text: embedded[text] for text in public} == {
            text: int(text not in known) for text in public
        }
        assert len(known & public) > 100 or not seed
        known |= public


@pytest.mark.slow
@pytest.mark.parametrize("student", ["encoder", "transformer"])
def test_two_runs_of_heavier_students_give_the_same_bits(student, bert, tmp_path):
    model = {"model": student, "epochs": 2} | ({"name": bert} if student == "encoder" else TINY)
    runs = [
        run(small(tmp_path / str(i), student=model, method=[{"name": "knot"}])) for i in range(2)
    ]
    hashes = [read_json(run.result)["hashes"] for run in runs]
    assert hashes[0] == hashes[1]


def test_missing_tokenizer_is_told_before_any_work(bert, tmp_path):
    copy = tmp_path / "model"
    shutil.copytree(bert, copy, ignore=shutil.ignore_patterns("tokenizer*"))
    scenario = small(tmp_path, teacher={"model": "encoder", "name": str(copy)})
    with pytest.raises(ModelError, match=r"tokenizer\.json"):
        run_scenario(scenario)
    assert not list(scenario.folder().rglob("private.jsonl"))


def table(folder: Path, rows: list[tuple[str, str, str]]) -> Path:
    file = folder / "own.csv"
    with file.open("w", newline="", encoding="utf-8") as stream:
        csv.writer(stream).writerows([("text", "label", "domain"), *rows])
    return file


def test_one_class_and_tiny_clients_are_warned_of_and_take_part(tmp_path):
    names = ("angry", "calm", "joyful", "sad")
    rows = [(f"a {names[i % 4]} day number {i} of many", names[i % 4], "mixed") for i in range(400)]
    rows += [(f"{text} indeed", "calm", "calm only") for text, _, _ in rows[:40]]
    rows += [(f"{text} again", names[i % 2], "tiny") for i, (text, _, _) in enumerate(rows[:3])]
    file = table(tmp_path, rows)
    scenario = small(
        tmp_path / "runs",
        data={"source": str(file), "domain_column": "domain", "transfer": {"max_samples": 60}},
        labels={"geometry": "onehot"},
        clients={"count": 3, "partition": {"by": "domain"}},
    )
    result = read_json(run(scenario).result)
    told = "\n".join(result["warnings"])
    assert "calm only" in told and "tiny" in told
    assert "every mistake costs the same" in told
    assert set(result["clients"]) == {"calm only", "mixed", "tiny"}


@pytest.mark.parametrize(
    ("changes", "told"),
    [
        ({"labels": {"geometry": "ordinal", "values": [1, 2]}}, "values"),
        ({"labels": {"geometry": "coordinates", "coordinates": {"joy": [0, 1]}}}, "coordinates"),
        ({"labels": {"geometry": "matrix"}}, "matrix"),
        ({"labels": {"geometry": "embedding"}}, "encoder"),
        ({"clients": {"count": 5000}}, "count"),
        ({"data": {"source": "no/such/file.csv", "domain_column": "domain"}}, "no/such/file.csv"),
        (
            {
                "data": {
                    "source": "generated:moods",
                    "domain_column": "domain",
                    "text_column": "body",
                }
            },
            "body",
        ),
        ({"method": [{"name": "knot", "weights": "best"}]}, "weights"),
        ({"method": [{"name": "knots"}]}, "knots"),
        ({"method": [{"name": "knot"}, {"name": "knot"}]}, "display_name"),
    ],
)
def test_what_cannot_be_is_refused_before_work(changes, told, tmp_path):
    with pytest.raises(FedkdError) as caught:
        make_plan(small(tmp_path, **changes))
    assert told in str(caught.value)
    with pytest.raises(FedkdError):
        run_scenario(small(tmp_path, **changes))
    assert not list(tmp_path.rglob("private.jsonl"))


@pytest.mark.slow
def test_shipped_scenario_mixes_three_kinds_of_teacher(bert, tmp_path):
    file = Path(__file__).parents[2] / "scenarios" / "mixed-teachers.toml"
    changes = [
        f"run.output_dir={tmp_path}",
        f"teacher.override.0.name={bert}",
        "teacher.epochs=8",
        "data.max_samples=900",
        "data.transfer.max_samples=200",
    ]
    result = read_json(run(load_scenario(file, changes)).result)
    kinds = {client["teacher"] for client in result["clients"].values()}
    assert kinds == {"bow", "encoder", "transformer"}
    chance = 1 / len(result["class_names"])
    assert result["methods"]["knot/mixture/confidence"]["accuracy"] > chance


@pytest.mark.parametrize("name", ["knot", "lelp", "topics"])
def test_shipped_scenarios_with_a_pretrained_encoder_take_any_folder_of_one(bert, name):
    if name == "topics":
        changes = ["data={ source = 'generated:topics' }", f"topics.encoder={bert}"]
    else:
        changes = [
            "data={ source = 'generated:moods', domain_column='domain', transfer={ max_samples=60 }}"
        ]
        changes += ["labels.geometry=coordinates", f"teacher.name={bert}", f"student.name={bert}"]
    plan = make_plan(load_scenario(f"pretrained-{name}", changes))
    assert len(plan.clients) == (3 if name == "lelp" else 4)
