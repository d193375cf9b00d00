"""Mixed rating scales. See docs/label-sets.md.

Run ``python -m benchmarks.quality.label_sets [CASE ...]``.
"""

from __future__ import annotations

import sys
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any, Literal

import numpy as np
import torch

from fedkd._utils.files import read_arrays, read_json, read_json_or_none, write_json
from fedkd._utils.registry import load_plugins
from fedkd.aggregation import soft_labels
from fedkd.aggregation.chunks import compute_weights, read_teachers, weighted_sum
from fedkd.app.experiment.runner import run_scenario
from fedkd.app.scenario.config import Scenario
from fedkd.federation.protocol.predictions import TeacherPredictions
from fedkd.losses import cost_matrix
from fedkd.methods.base import Method, Targets
from fedkd.metrics.calibration import expected_calibration_error
from fedkd.transport.ground_cost import LabelSpace

RESULTS = Path(__file__).parents[1] / "results" / "label_sets.json"
SEEDS = range(3)
CASES = ("sst5/minilm", "amazon_stars/minilm", "amazon_stars/bow")
ENCODER = "sentence-transformers/all-MiniLM-L6-v2"
MODELS = {
    "bow": {"model": "bow"},
    "minilm": {"model": "encoder", "name": ENCODER, "max_length": 128},
}
SCALES = {  # the three-class and the two-class scale
    "sst5": (
        {"positions": {"bad": -1.5, "okay": 0, "good": 1.5}},
        {"positions": {"bad": -1.5, "good": 1.5}},
    ),
    "amazon_stars": (
        {"label_map": {"bad": "1 star", "okay": ["2 stars", "4 stars"], "good": "5 stars"}},
        {"positions": {"bad": 1.5, "good": 4.5}},
    ),
}


class EvenSplit(Method):
    """Cross-entropy to the mixture in which coarse probabilities are divided evenly."""

    name: Literal["even-split"] = "even-split"

    def build_targets(self, predictions: TeacherPredictions, space: LabelSpace) -> Targets:
        """Average the teachers without imputing their missing distinctions."""
        rows = slice(0, predictions.num_samples)
        probs = list(read_teachers(predictions, rows))
        weights = compute_weights(predictions, rows, probs, self.weights)
        return Targets(torch.from_numpy(soft_labels(weighted_sum(weights, probs)[:, None])))


def measure(case: str, seed: int, output_dir: str) -> dict[str, Any]:
    """Run five clients, of which only the smallest has the student's classes."""
    dataset, model = case.split("/")
    three, two = SCALES[dataset]
    override = [{"clients": [1, 4], **three}, {"clients": [2, 3], **two}]
    values = {
        "name": "label-sets",
        "seeds": [seed],
        "plugins": load_plugins([Path(__file__)]),
        "data": {"source": dataset, "transfer": {"from": "train", "max_samples": 1500}},
        "labels": {"geometry": "ordinal", "override": override},
        "clients": {"count": 5, "partition": {"by": "quantity"}},
        "teacher": MODELS[model],
        "student": MODELS[model],
        "method": [
            {"name": "knot"},
            {"name": "knot", "objective": "sum"},
            {"name": "cross-entropy"},
            # The control corrects the prior of its own mixture instead.
            {
                "name": "even-split",
                "display_name": "even-split",
                "aggregation": {"prior_strength": 0},
            },
        ],
        "run": {"output_dir": output_dir},
    }
    (folder,) = run_scenario(Scenario.model_validate(values)).seeds
    arrays = read_arrays(folder.predictions_file)
    cost = cost_matrix(read_json(folder.root / "labels.json")["coordinates"])
    scores, y_true = {}, arrays["y_true"]
    for key in (
        "teacher/client-0",
        "even-split",
        "cross-entropy",
        "knot/mixture/size",
        "knot/sum/size",
        "centralized",
    ):
        probs = arrays[f"probs/{key}"]
        scores[key] = {
            "accuracy": np.mean(probs.argmax(1) == y_true).round(4),
            "mae": cost[probs.argmax(1), y_true].mean().round(4),
            "mae_min_expected_cost": cost[(probs @ cost).argmin(1), y_true].mean().round(4),
            "ece": round(expected_calibration_error(probs, y_true), 4),
        }
    return scores


def main() -> None:
    """Measure the missing seeds and print the means."""
    results = read_json_or_none(RESULTS) or {}
    for case in sys.argv[1:] or CASES:
        runs = results.setdefault(case, [])
        with TemporaryDirectory() as output_dir:
            for seed in SEEDS[len(runs) :]:
                runs.append(measure(case, seed, output_dir))
                write_json(RESULTS, results)
        for key in runs[0]:
            print(case, key, np.mean([list(run[key].values()) for run in runs], axis=0).round(3))


if __name__ == "__main__":
    main()
