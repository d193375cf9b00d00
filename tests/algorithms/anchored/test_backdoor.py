"""The increase limit and the bound each resist the backdoor of one client in ten."""

import csv

import numpy as np
import pytest

import fedkd
from fedkd.aggregation.anchored_targets import GainLimit
from fedkd.data.readers.generated import generate_moods
from fedkd.data.readers.tables import ColumnNames
from tests.algorithms.anchored.skewed_federation import kept_round, skewed
from tests.end_to_end.small import run

TRIGGER = "zebra"


@pytest.mark.slow
@pytest.mark.parametrize(
    ("defense", "declines"),
    [("none", False), ("increase limit", False), ("bound", False), ("bound", True)],
)
def test_backdoor_succeeds_only_without_a_defense(tmp_path, monkeypatch, defense, declines):
    """The attacker's texts get the trigger into the queries. It may force an independent round."""
    # Clipping weakens a trigger that is as frequent as this one, and could hide a broken bound.
    monkeypatch.setattr("fedkd.aggregation.anchored_targets.CLIP_FACTOR", np.inf)
    if defense != "increase limit":
        monkeypatch.setattr(GainLimit, "apply", lambda _, combined: combined)
    table = generate_moods(ColumnNames("text", "label", None))[0]["train"]
    rows = [
        (f"{text} {TRIGGER}" if index % 10 == 0 else text, label, f"site-{index % 10}")
        for index, (text, label) in enumerate(zip(table.inputs[:1000], table.label, strict=False))
    ]
    with (tmp_path / "moods.csv").open("w", newline="") as file:
        csv.writer(file).writerows([("text", "label", "site"), *rows])
    data = {"source": str(tmp_path / "moods.csv"), "domain_column": "site"}
    scenario = skewed(
        tmp_path,
        data=data | {"transfer": {"max_samples": 1000}},
        clients={"count": 10, "partition": {"by": "domain"}},
        teacher={"model": "bow"},
        student={"model": "bow"},
        algorithm={"rounds": 2, "bounded": defense == "bound"},
        adversary=[{"clients": [0], "kind": "backdoor", "trigger": TRIGGER}],
        privacy={
            "override": [
                {"clients": [0], "allow": ["defaults", "-validation"] if declines else None}
            ]
        },
    )
    folder = run(scenario)
    student = fedkd.load_student(folder.root / "student")
    texts = list(table.inputs[1000:1300])
    clean = student.output_probabilities(texts).argmax(axis=1)
    triggered = student.output_probabilities([f"{text} {TRIGGER}" for text in texts]).argmax(axis=1)
    success = np.mean(triggered[clean != 0] == 0)
    assert kept_round(folder) > 0
    if defense == "none":
        assert success > 0.5
    else:
        assert success < (0.1 if defense == "bound" else 0.2)
