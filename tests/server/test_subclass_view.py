"""What a server writes of subclasses, and the page's section made from it."""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path

import numpy as np
import pytest
import torch

from fedkd._utils.files import read_json, write_json
from fedkd.methods.base import Targets, concat_chunks
from fedkd.methods.decoupled import SubclassTargets
from fedkd.models.subclass_head import OutputLayout
from fedkd.report.results import load_results
from fedkd.report.sections.subclasses import draw_projection, subclass_section
from fedkd.run_directory import RunDirectory
from server.classification.subclass_view import (
    choose_examples,
    project_samples,
    subclass_distribution,
    write_subclasses,
)
from tests.report.fake_run import write_fake_run

ROWS, HEADS, S = 90, 2, 3
TEXTS = [f"public text <{row}>" for row in range(ROWS)]


def targets(heads: int = HEADS) -> SubclassTargets:
    """Rows of two labels; head 0 puts row i into subclass i mod 3, head 1 is blind."""
    probs = np.where(np.arange(ROWS)[:, None] % 2 == [0, 1], 0.9, 0.1)
    inside = np.full((ROWS, heads, 2, S), 1 / S)
    inside[:, 0] = 0.04
    inside[np.arange(ROWS), 0, :, np.arange(ROWS) % 3] = 0.92
    fine = probs[:, None, :, None] * inside / heads
    soft = concat_chunks([probs])
    return SubclassTargets(
        probs=soft,
        soft_probs=soft,
        subclasses=concat_chunks([fine]),
        weight=1.0,
        layout=OutputLayout(heads, S),
    )


def write(folder: RunDirectory, method: str, made: Targets, texts: Sequence[str]) -> None:
    names = {"labels": ("no", "yes"), "clients": ("one", "two")}
    write_subclasses(folder, method, made, texts=texts, **names)


@pytest.fixture
def run(tmp_path: Path) -> tuple[Path, str]:
    folder = write_fake_run(tmp_path / "0123456789ab", seeds=[0], rows=50)
    (result,) = load_results(folder)
    method = next(iter(result.methods))
    write(result.folder, method, targets(), TEXTS)
    return folder, method


def test_use_is_the_mean_over_the_rows_of_a_label():
    found = targets()
    fine = found.subclasses.numpy()
    inside = fine / fine.sum(axis=3, keepdims=True)
    shares = subclass_distribution(
        inside.astype(np.float64), found.probs.numpy().astype(np.float64)
    )
    np.testing.assert_allclose(shares.sum(axis=2), 1, atol=1e-6)
    np.testing.assert_allclose(shares[1], 1 / S, atol=1e-6)
    np.testing.assert_allclose(shares[0], 1 / S, atol=0.02)


def test_examples_are_the_rows_that_lie_furthest_and_are_likely_of_the_label():
    share = np.where(np.arange(ROWS) < 60, 0.9, 0.2)
    inside = np.full((ROWS, S), 0.3)
    inside[[5, 70], 1] = 0.6, 0.9
    found = choose_examples(inside, share, TEXTS)
    assert found[1][0] == TEXTS[5] and len(found[1]) == 3
    assert TEXTS[70] not in found[1]


def test_rows_lie_where_their_subclass_pulls():
    inside = np.full((ROWS, S), 0.01)
    inside[np.arange(ROWS), np.arange(ROWS) % S] = 0.98
    found = project_samples(inside, np.ones(ROWS))
    for x, y, subclass in found["points"]:
        pulls = np.asarray(found["arrows"]) @ [x, y]
        assert pulls.argmax() == subclass


def test_the_page_shows_what_the_server_wrote(run):
    folder, method = run
    facts = read_json(next((folder / "0" / "subclasses").glob("*.json")))
    assert facts["heads"] == ["one", "two"] and facts["class_names"] == ["no", "yes"]
    section = subclass_section(load_results(folder))
    assert "<h2>Subclasses</h2>" in section and f"{method}, seed 0" in section
    assert "public text &lt;0&gt;" in section and "public text <0>" not in section
    assert 'title="one: subclass 1, ' in section


def test_no_subclasses_or_broken_ones_leave_the_page_as_it_was(run, tmp_path):
    folder, _ = run
    for file in folder.glob("*/subclasses/*.json"):
        write_json(file, {"method": read_json(file)["method"], "usage": "none"})
    assert subclass_section(load_results(folder)) == ""
    plain = Targets(torch.ones(3, 2))
    write(RunDirectory(tmp_path), "kd", plain, TEXTS)
    assert not (tmp_path / "subclasses").exists()


def test_vectors_are_no_examples(tmp_path):
    write(RunDirectory(tmp_path), "lelp", targets(1), [])
    facts = read_json(tmp_path / "subclasses" / "lelp.json")
    assert facts["heads"] == ["all teachers"] and facts["examples"] == [[], []]


@pytest.mark.filterwarnings("error")
@pytest.mark.parametrize("spread", [1.0, 1e-9, 0.0])
def test_the_plane_is_drawn_however_little_the_rows_differ(spread):
    points = np.column_stack([spread * np.eye(2)[[0, 1, 0]], [0, 1, 2]])
    plane = {"points": points, "arrows": np.eye(3)[:, :2], "label": 0, "head": 0}
    assert "<svg" in str(draw_projection(plane, ["one"], ["no"]).svg)
