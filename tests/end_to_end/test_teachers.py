"""End-to-end tests of heterogeneous teachers, degenerate clients and invalid scenarios."""

import csv
import shutil
from collections import Counter
from collections.abc import Sequence
from pathlib import Path

import numpy as np
import pytest
from transformers import AutoModelForSequenceClassification, AutoTokenizer

from fedkd._utils.arrays import Float32Array
from fedkd._utils.files import read_json
from fedkd._utils.json_lines import read_rows
from fedkd.app.run.run_files import prepare_run
from fedkd.app.run.runner import open_engine, run_scenario, run_seed
from fedkd.app.run.task_type import make_plan
from fedkd.app.scenario.load import load_scenario
from fedkd.errors import DataError, ModelError, ScenarioError
from fedkd.models.hf.sentence_encoder import SentenceEncoder
from tests.end_to_end.small import run, small
from tests.errors import codes, raises
from tests.tiny_bert import write_tiny_bert

TINY = {"num_layers": 1, "hidden_size": 16, "num_heads": 2, "vocab_size": 300, "max_length": 24}


@pytest.fixture(scope="module")
def bert(tmp_path_factory) -> str:
    return write_tiny_bert(tmp_path_factory.mktemp("bert"), ["the day was long and calm"] * 20)


@pytest.mark.slow
def test_heterogeneous_teachers_distill_into_transformers_compatible_student(bert, tmp_path):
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
    method = [{"name": "knot", "weights": "norm"}, {"name": "cross-entropy"}]
    scenario = small(tmp_path, public=True, teacher=teacher, student=student, method=method)
    folder = run(scenario)
    result = read_json(folder.result)
    kinds = [client["teacher"] for client in result["clients"].values()]
    assert kinds == ["bow", "encoder", "transformer", "transformer"]
    assert set(result["methods"]) == {
        "knot/mixture/norm",
        "cross-entropy",
        "entropy-matched/knot/mixture/norm",
    }
    plain = AutoModelForSequenceClassification.from_pretrained(folder.root / "student")
    assert AutoTokenizer.from_pretrained(folder.root / "student")
    assert list(plain.config.id2label.values()) == result["class_names"]


@pytest.mark.slow
def test_public_texts_are_embedded_once_across_server_clients_and_seeds(
    bert, tmp_path, monkeypatch
):
    monkeypatch.setenv("FEDKD_CACHE", str(tmp_path / "cache"))
    embedded: Counter[str] = Counter()

    def count(encoder: SentenceEncoder, texts: Sequence[str], tokens: int) -> Float32Array:
        embedded.update(texts)
        return np.array(
            [[len(text), *range(encoder.embedding_dim - 1)] for text in texts], np.float32
        )

    monkeypatch.setattr(SentenceEncoder, "embed_fixed_shapes", count)
    model = {"model": "encoder", "name": bert, "hidden_size": 0, "max_steps": 1}
    scenario = small(tmp_path, public=True, teacher=model, student=model, seeds=[0, 1])
    cached: set[str] = set()
    for seed in scenario.seeds:
        folder = prepare_run(scenario, seed)
        embedded.clear()  # Preparation embeds a few texts to validate the model.
        with open_engine(scenario) as grid_for:
            run_seed(scenario, seed, grid_for)
        sets = (read_rows(folder.public / f"{name}.jsonl") for name in ("transfer", "test"))
        public = {text for rows in sets for text in rows["text"]}
        assert {text: embedded[text] for text in public} == {
            text: int(text not in cached) for text in public
        }
        assert len(cached & public) > 100 or not seed
        cached |= set(embedded)  # A private text of this seed may be public in the next.


@pytest.mark.slow
@pytest.mark.parametrize("student", ["encoder", "transformer"])
def test_encoder_and_transformer_students_are_deterministic(student, bert, tmp_path):
    model = {"model": student, "max_steps": 5} | ({"name": bert} if student == "encoder" else TINY)
    runs = [
        run(small(tmp_path / str(i), public=True, student=model, method=[{"name": "knot"}]))
        for i in range(2)
    ]
    hashes = [read_json(run.result)["hashes"] for run in runs]
    assert hashes[0] == hashes[1]


def test_missing_tokenizer_is_rejected_before_writing_client_data(bert, tmp_path):
    copy = tmp_path / "model"
    shutil.copytree(bert, copy, ignore=shutil.ignore_patterns("tokenizer*"))
    scenario = small(tmp_path, public=True, teacher={"model": "encoder", "name": str(copy)})
    with raises(ModelError, key="teacher.name", value=str(copy)):
        run_scenario(scenario)
    assert not list(scenario.folder().rglob("private.jsonl"))


def write_csv(folder: Path, rows: list[tuple[str, str, str]]) -> Path:
    file = folder / "server.csv"
    with file.open("w", newline="", encoding="utf-8") as stream:
        csv.writer(stream).writerows([("text", "label", "domain"), *rows])
    return file


@pytest.mark.slow
def test_single_class_and_tiny_clients_participate_with_warnings(tmp_path):
    names = ("angry", "calm", "joyful", "sad")
    rows = [(f"a {names[i % 4]} day number {i} of many", names[i % 4], "mixed") for i in range(400)]
    rows += [(f"{text} indeed", "calm", "calm only") for text, _, _ in rows[:40]]
    rows += [(f"{text} again", names[i % 2], "tiny") for i, (text, _, _) in enumerate(rows[:3])]
    file = write_csv(tmp_path, rows)
    scenario = small(
        tmp_path / "runs",
        data={
            "source": str(file),
            "domain_column": "domain",
            "transfer": {"from": "train", "max_samples": 60, "num_augmented": 0},
        },
        labels={},
        clients={"count": 3, "partition": {"by": "domain"}},
    )
    result = read_json(run(scenario).result)
    plan = make_plan(scenario)
    warnings = plan.warnings + plan.notes
    by_code = dict(zip(codes(warnings), warnings, strict=True))
    for code in ("single_class_clients", "small_clients", "uniform_ground_cost"):
        assert by_code[code] in result["warnings"]
    assert "calm only" in by_code["single_class_clients"] and "tiny" in by_code["small_clients"]
    assert set(result["clients"]) == {"calm only", "mixed", "tiny"}


@pytest.mark.slow
@pytest.mark.parametrize(
    ("changes", "error", "key"),
    [
        ({"labels": {"geometry": "ordinal", "values": [1, 2]}}, ScenarioError, "labels.values"),
        (
            {"labels": {"geometry": "coordinates", "coordinates": {"joy": [0, 1]}}},
            ScenarioError,
            "labels.coordinates",
        ),
        ({"labels": {"geometry": "matrix"}}, ScenarioError, "labels.matrix"),
        ({"labels": {"geometry": "embedding"}}, ScenarioError, "labels.encoder"),
        ({"clients": {"count": 5000}}, DataError, "clients.count"),
        (
            {"data": {"source": "no/such/file.csv", "domain_column": "domain"}},
            DataError,
            "data.source",
        ),
        (
            {
                "data": {
                    "source": "generated:moods",
                    "domain_column": "domain",
                    "text_column": "body",
                }
            },
            DataError,
            "data.text_column",
        ),
        ({"method": [{"name": "knot", "weights": "best"}]}, ScenarioError, "method.0.weights"),
        ({"method": [{"name": "knots"}]}, ScenarioError, "method.0.name"),
        ({"method": [{"name": "knot"}, {"name": "knot"}]}, ScenarioError, "method.1"),
    ],
)
def test_invalid_scenario_is_rejected_before_writing_client_data(changes, error, key, tmp_path):
    with raises(error, key=key):
        make_plan(small(tmp_path, public=True, **changes))
    with raises(error, key=key):
        run_scenario(small(tmp_path, public=True, **changes))
    assert not list(tmp_path.rglob("private.jsonl"))


@pytest.mark.slow
def test_bundled_mixed_teachers_scenario_beats_chance(bert, tmp_path):
    file = Path(__file__).parents[2] / "scenarios" / "examples" / "mixed-teachers.toml"
    changes = [
        f"run.output_dir={tmp_path}",
        f"teacher.override.0.name={bert}",
        "teacher.epochs=8",
        "algorithm.name=one-shot",
        "data.max_samples=900",
        "data.transfer.max_samples=200",
    ]
    result = read_json(run(load_scenario(file, changes)).result)
    kinds = {client["teacher"] for client in result["clients"].values()}
    assert kinds == {"bow", "encoder", "transformer"}
    chance = 1 / len(result["class_names"])
    assert result["methods"]["knot/mixture/size"]["accuracy"] > chance


@pytest.mark.slow
@pytest.mark.parametrize("name", ["pretrained-knot", "topics-quickstart"])
def test_bundled_pretrained_scenarios_accept_local_encoder(bert, name):
    if name == "topics-quickstart":
        changes = ["data={ source = 'generated:topics' }", f"topics.encoder={bert}"]
    else:
        changes = ["data={source='generated:moods', domain_column='domain'}"]
        changes += ["data.transfer={from='train', max_samples=60, num_augmented=0}"]
        changes += ["labels.geometry=coordinates", f"teacher.name={bert}", f"student.name={bert}"]
    plan = make_plan(load_scenario(name, changes))
    assert len(plan.clients) == 4
