"""A run is identified by the contents of its input files."""

import json
from contextlib import nullcontext
from pathlib import Path

import datasets
import pytest

from fedkd.app.run.run_files import prepare_run
from fedkd.app.run.task_type import make_plan
from fedkd.app.scenario.config import Scenario
from fedkd.app.scenario.load import parse_scenario
from fedkd.errors import DataError
from tests.errors import raises

FILES = ("d/train.csv", "d/test.csv", "public.jsonl", "cost.csv", "encoder/config.json")


@pytest.fixture
def scenario(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Scenario:
    """A scenario that reads all of ``FILES``, with seed 0 prepared."""
    monkeypatch.chdir(tmp_path)
    for folder in ("d", "encoder"):
        Path(folder).mkdir()
    rows = "".join(f"text {n},{'ab'[n % 2]}\n" for n in range(20))
    Path("d/train.csv").write_text(f"text,label\n{rows}")
    Path("d/test.csv").write_text("text,label\nother,a\n")
    Path("public.jsonl").write_text("".join(f'{{"text": "new {n}"}}\n' for n in range(9)))
    Path("cost.csv").write_text("0,1\n1,0\n")
    Path("encoder/config.json").write_text("{}")
    scenario = parse_scenario(
        {
            "name": "own",
            "data": {"source": "d", "transfer": {"source": "public.jsonl"}},
            "labels": {"geometry": "matrix", "matrix": "cost.csv", "encoder": "encoder"},
            "clients": {"count": 2},
            "method": [{"name": "knot"}],
        }
    )
    prepare_run(scenario, 0)
    return scenario


def test_manifest_records_every_input_file(scenario: Scenario) -> None:
    recorded = json.loads((scenario.folder(0) / "federation.json").read_text())["inputs"]
    assert set(recorded) == set(FILES)


@pytest.mark.slow
@pytest.mark.parametrize("file", [*FILES, "d/labels.json"])
def test_changed_input_file_gives_another_run(scenario: Scenario, file: str) -> None:
    exists = Path(file).exists()
    Path(file).write_text(Path(file).read_text() + "\n" if exists else '["a", "b"]')
    first = scenario.folder()
    with raises(DataError, code="inputs_changed", value=[file]) if exists else nullcontext():
        prepare_run(scenario, 1)  # as if the file was edited between two seeds
    again = scenario.model_copy()
    make_plan(again)
    assert prepare_run(again, 1).root.parent != first and first.is_dir()


def cached_hub_dataset(folder: Path) -> datasets.DatasetDict:
    """Return a dataset stored in ``folder``, which mimics the cache directory of a Hub commit."""
    rows = {"text": [f"text {n}" for n in range(40)], "label": ["a", "b"] * 20}
    datasets.Dataset.from_dict(rows).save_to_disk(folder)
    (file,) = folder.glob("*.arrow")
    return datasets.DatasetDict({"train": datasets.Dataset.from_file(str(file))})


def test_hub_datasets_are_identified_by_commit(tmp_path: Path, monkeypatch) -> None:
    commits = {name: cached_hub_dataset(tmp_path / (40 * name)) for name in "ab"}
    data = {"data": {"source": "hub:owner/name", "transfer": {"from": "train", "max_samples": 9}}}
    common = {"name": "own", "clients": {"count": 2}, "method": [{"name": "knot"}]}
    run = {"run": {"output_dir": str(tmp_path / "runs")}}
    scenario = parse_scenario(common | data | run)
    monkeypatch.setattr(datasets, "load_dataset", lambda *_, **__: commits["a"])
    prepare_run(scenario, 0)
    assert scenario.model_copy().folder() == scenario.folder()
    monkeypatch.setattr(datasets, "load_dataset", lambda *_, **__: commits["b"])
    assert scenario.model_copy().folder() != scenario.folder()
    # When offline, `datasets` returns the cached revision regardless of the requested one.
    pinned = {
        "source": f"hub:owner/name@{40 * 'a'}",
        "transfer": {"from": "train", "max_samples": 9},
    }
    with raises(DataError, key="data.source", value=pinned["source"], mentions=40 * "b"):
        make_plan(parse_scenario(common | run | {"data": pinned}))


def test_unrelated_files_do_not_prevent_resuming(scenario: Scenario) -> None:
    for name in ("validation.csv", "notes.txt"):
        (Path("d") / name).write_text("text,label\n")
    assert scenario.model_copy().folder() == scenario.folder()
