"""One end-to-end run with every built-in distillation method."""

from __future__ import annotations

from pathlib import Path

from fedkd.app.report.results import read_result
from fedkd.methods import METHODS
from tests.system.small import run, small


def test_every_method_trains_a_student_that_beats_chance(tmp_path: Path) -> None:
    names = list(METHODS.built_in())
    model = {"model": "bow", "hidden_size": 16, "epochs": 10, "learning_rate": 0.02}
    methods = [{"name": name, "display_name": name} for name in names]
    data = {"source": "generated:moods", "transfer": {"max_samples": 400, "num_augmented": 0}}
    scenario = small(
        tmp_path, data=data, clients={"count": 2}, teacher=model, student=model, method=methods
    )
    scores = read_result(run(scenario)).methods
    accuracy = {name: scores[name]["accuracy"] for name in names}
    assert min(accuracy.values()) > 0.3, accuracy  # The largest class has 19% of the samples.
