"""Commands neither load nor import what their cached results make unnecessary."""

import shutil
import subprocess
import sys

import numpy as np
import pytest
import torch
from safetensors.torch import load_file, save_file

import fedkd
from fedkd.app.run.runner import run_scenario
from fedkd.app.scenario.load import dump_scenario
from fedkd.errors import ModelError
from fedkd.models.hf.sentence_encoder import load_sentence_encoder, open_sentence_encoder
from tests.cache.tiny import tiny
from tests.errors import raises

COMMAND = """
import sys
from fedkd.app.cli.app import main
try:
    main()
finally:
    print(*sys.modules)
"""
TEXTS = ["a lovely box", "zagq zbhq"]


def imported_by(*arguments: object) -> set[str]:
    command = [sys.executable, "-c", COMMAND, *map(str, arguments)]
    output = subprocess.run(command, capture_output=True, text=True, check=True).stdout
    return set(output.splitlines()[-1].split())


@pytest.mark.slow
def test_check_and_finished_rerun_import_no_training_or_plotting_libraries(tmp_path):
    scenario = tiny(tmp_path, {"method": [{"name": "knot"}]})
    (file := tmp_path / "tiny.toml").write_text(dump_scenario(scenario))
    unused = {"sklearn", "numba", "matplotlib", "transformers", "torch._dynamo"}
    assert not imported_by("check", file) & unused
    run_scenario(fedkd.load_scenario(file))
    assert not imported_by("run", file) & unused


@pytest.mark.slow
def test_rerun_rewrites_the_report_only_after_a_change(tmp_path):
    scenario = tiny(tmp_path, {"run.baselines": False})
    results = run_scenario(scenario)
    written = results.report.stat().st_mtime_ns
    assert run_scenario(scenario).report.stat().st_mtime_ns == written
    results.seeds[0].result.touch()
    assert run_scenario(scenario).report.stat().st_mtime_ns > written
    results.report.unlink()
    assert run_scenario(scenario).report.is_file()


@pytest.mark.slow
@pytest.mark.parametrize("hidden_size", [0, 4])
def test_run_on_cached_embeddings_saves_a_standalone_student_without_transformers(
    hidden_size, tiny_bert, tmp_path
):
    from sentence_transformers import SentenceTransformer

    name = shutil.copytree(tiny_bert, tmp_path / "encoder")
    model = {"model": "encoder", "name": str(name), "hidden_size": hidden_size, "epochs": 2}
    scenario = tiny(
        tmp_path,
        {"teacher": None, "student": None},
        {"teacher": model, "student": model},
        public=True,
    )
    (file := tmp_path / "tiny.toml").write_text(dump_scenario(scenario))
    imported_by("run", file)  # Plugins of earlier tests would change this process's cache keys.
    changes = ["student.epochs=5", "teacher.epochs=3"]
    modules = imported_by("run", file, *(f"--set={change}" for change in changes))
    assert not modules & {"transformers", "sentence_transformers"}
    (folder,) = fedkd.load_scenario(file, changes).folder(0).glob("students/*/modules.json")
    shutil.rmtree(name)
    shutil.rmtree(tmp_path / "runs" / ".cache")
    logits = SentenceTransformer(str(folder.parent)).encode(TEXTS, convert_to_tensor=True)
    expected = fedkd.load_student(folder.parent).output_probabilities(TEXTS)
    np.testing.assert_allclose(logits.softmax(1), expected, atol=1e-5)


@pytest.mark.slow
def test_known_encoder_is_loaded_on_use_and_never_confused_with_an_edited_one(tiny_bert, tmp_path):
    name = str(shutil.copytree(tiny_bert, tmp_path / "encoder"))
    first = open_sentence_encoder(name)
    known, unused = open_sentence_encoder(name), open_sentence_encoder(name)
    assert known.loaded is None and known.info == first.info
    np.testing.assert_array_equal(known.encode(TEXTS), first.encode(TEXTS))
    weights = tmp_path / "encoder" / "model.safetensors"
    save_file({key: torch.rand_like(w) for key, w in load_file(weights).items()}, weights)
    edited = open_sentence_encoder(name)
    assert edited.fingerprint == load_sentence_encoder(name).fingerprint != first.fingerprint
    with raises(ModelError, code="changed"):
        unused.encode(TEXTS)
