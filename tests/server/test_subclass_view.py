"""Tests for the saved subclass summary and its report section."""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path

import numpy as np
import pytest
import torch

from fedkd._utils.files import read_json, write_json
from fedkd.app.report.results import load_results
from fedkd.app.report.sections.subclasses import subclass_section
from fedkd.federation.run_directory import RunDirectory
from fedkd.methods.base import Targets, concat_chunks
from fedkd.methods.subclass.targets import SubclassTargets
from fedkd.models.output_layout import OutputLayout
from server.classification.subclass_view import (
    choose_examples,
    subclass_distribution,
    write_subclasses,
)
from tests.report.fake_run import write_fake_run

NUM_SAMPLES, NUM_HEADS, NUM_SUBCLASSES = 90, 2, 3
TEXTS = [f"public text <{row}>" for row in range(NUM_SAMPLES)]


def targets(heads: int = NUM_HEADS) -> SubclassTargets:
    """Create binary targets: head 0 assigns sample i to subclass i % 3, and head 1 is uniform."""
    probs = np.where(np.arange(NUM_SAMPLES)[:, None] % 2 == [0, 1], 0.9, 0.1)
    conditional = np.full((NUM_SAMPLES, heads, 2, NUM_SUBCLASSES), 1 / NUM_SUBCLASSES)
    conditional[:, 0] = 0.04
    conditional[np.arange(NUM_SAMPLES), 0, :, np.arange(NUM_SAMPLES) % 3] = 0.92
    joint = probs[:, None, :, None] * conditional / heads
    soft = concat_chunks([probs])
    return SubclassTargets(
        probs=soft,
        soft_probs=soft,
        subclasses=concat_chunks([joint]),
        weight=1.0,
        layout=OutputLayout(heads, NUM_SUBCLASSES),
    )


def write(folder: RunDirectory, method: str, method_targets: Targets, texts: Sequence[str]) -> None:
    names = {"class_names": ("no", "yes"), "clients": ("one", "two")}
    write_subclasses(folder, method, method_targets, texts=texts, **names)


@pytest.fixture
def run(tmp_path: Path) -> tuple[Path, str]:
    folder = write_fake_run(tmp_path / "0123456789ab", seeds=[0], rows=50)
    (result,) = load_results(folder)
    method = next(iter(result.methods))
    write(result.folder, method, targets(), TEXTS)
    return folder, method


def test_lelp_pseudo_subclass_distribution_is_uniform_for_balanced_targets():
    result = targets()
    joint = result.subclasses.numpy()
    conditional = joint / joint.sum(axis=3, keepdims=True)
    frequencies = subclass_distribution(
        conditional.astype(np.float64), result.probs.numpy().astype(np.float64)
    )
    np.testing.assert_allclose(frequencies.sum(axis=2), 1, atol=1e-6)
    np.testing.assert_allclose(frequencies[1], 1 / NUM_SUBCLASSES, atol=1e-6)
    np.testing.assert_allclose(frequencies[0], 1 / NUM_SUBCLASSES, atol=0.02)


def test_pseudo_subclass_example_texts_are_top_scoring_samples_of_the_class():
    class_probs = np.where(np.arange(NUM_SAMPLES) < 60, 0.9, 0.2)
    conditional = np.full((NUM_SAMPLES, NUM_SUBCLASSES), 0.3)
    conditional[[5, 70], 1] = 0.6, 0.9
    result = choose_examples(conditional, class_probs, TEXTS)
    assert result[1][0] == TEXTS[5] and len(result[1]) == 3
    assert TEXTS[70] not in result[1]


def test_report_shows_html_escaped_lelp_pseudo_subclass_summary(run):
    folder, method = run
    summary = read_json(next((folder / "0" / "subclasses").glob("*.json")))
    assert summary["heads"] == ["one", "two"] and summary["class_names"] == ["no", "yes"]
    section = subclass_section(load_results(folder))
    assert method in section
    assert "public text &lt;0&gt;" in section and "public text <0>" not in section
    assert 'title="one: ' in section


def test_report_section_is_omitted_for_missing_or_corrupt_summary(run, tmp_path):
    folder, _ = run
    for file in folder.glob("*/subclasses/*.json"):
        write_json(file, {"method": read_json(file)["method"], "usage": "none"})
    assert subclass_section(load_results(folder)) == ""
    plain = Targets(torch.ones(3, 2))
    write(RunDirectory(tmp_path), "kd", plain, TEXTS)
    assert not (tmp_path / "subclasses").exists()


def test_lelp_pseudo_subclass_summary_has_no_examples_for_non_text_inputs(tmp_path):
    write(RunDirectory(tmp_path), "lelp", targets(1), [])
    summary = read_json(tmp_path / "subclasses" / "lelp.json")
    assert len(summary["heads"]) == 1 and summary["heads"][0] not in ("one", "two")
    assert summary["examples"] == [[], []]
