"""Membership inference against the default rounds, by an honest and by a hostile server."""

from collections.abc import Mapping
from functools import cache
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

from benchmarks.evidence import Record, grid
from benchmarks.experiment import Experiment, Results, format_table
from benchmarks.quality import membership_attacks as attacks
from benchmarks.quality.settings import MINILM, MLP, PARTITIONS, data_tables
from fedkd.app.run.runner import open_engine, run_seed
from fedkd.app.scenario.config import Scenario
from fedkd.app.scenario.load import parse_scenario
from fedkd.federation.run_directory import RunDirectory

TITLES = {"heart_disease": "Heart", "banking77": "Banking77"}
ATTACKS = {
    "honest": "Honest server",
    "forged": "Forged generator",
    "crafted": "Crafted student",
}
NUM_ROUNDS = 5
NUM_CLIENTS = 3
NUM_TEXTS = 3000
NUM_QUERIES = 4000
# Members per client. Each candidate of a forgery needs a class or a student of its own.
MAX_MEMBERS = 400
MAX_FORGED_MEMBERS = 70
MAX_CRAFTED_MEMBERS = 15
VOTES = {"secure_aggregation": True}
SETTINGS: Mapping[str, dict[str, Any]] = {
    "per client": {},
    "secure aggregation": {"secure_aggregation": True},
    "epsilon=8": {"epsilon": 8, **VOTES},
    "epsilon=1": {"epsilon": 1, **VOTES},
}


def build_scenario(data: str, setting: str, rounds: int, seed: int, folder: Path) -> Scenario:
    """Return IID clients without public data, so that any of them is typical of the others."""
    table = data_tables(data, folder)["data"] | {"test_size": 0.3}
    model = MLP
    if data == "banking77":
        table["max_samples"] = NUM_TEXTS
        model = MINILM
    return parse_scenario(
        {
            "name": "leakage",
            "seeds": [seed],
            "data": table | {"transfer": {"from": "synthetic", "max_samples": NUM_QUERIES}},
            "clients": {"count": NUM_CLIENTS, "partition": PARTITIONS["iid"]},
            "teacher": model,
            "student": model,
            "privacy": SETTINGS[setting],
            "algorithm": {"rounds": rounds}
            | ({"bounded": False} if setting == "per client" else {}),
            "method": [{"name": "knot"}],
            "run": {"output_dir": str(folder / "runs"), "baselines": False, "seeded_noise": True},
        }
    )


def simulate(data: str, setting: str, rounds: int, seed: int, folder: str) -> RunDirectory:
    """Run the scenario of :func:`build_scenario` in ``folder``."""
    scenario = build_scenario(data, setting, rounds, seed, Path(folder))
    with open_engine(scenario) as grid_for:
        return run_seed(scenario, seed, grid_for)


@cache
def forge(data: str, seed: int) -> Record:
    """Return the AUCs of both forgeries by setting. They need only the first round of any job."""
    with TemporaryDirectory() as folder:
        run = simulate(data, "per client", 1, seed, folder)
        return {
            "forged": attacks.attack_forged_generator(attacks.Game(run, MAX_FORGED_MEMBERS)),
            "crafted": attacks.attack_validation(attacks.Game(run, MAX_CRAFTED_MEMBERS)),
        }


def measure(case: str, run: str, seed: int) -> Record:
    """Return each attack's AUC in one of ``SETTINGS``. Under DP, ε bounds the forgeries."""
    with TemporaryDirectory() as folder:
        game = attacks.Game(simulate(case, run, NUM_ROUNDS, seed, folder), MAX_MEMBERS)
        record = {"honest": attacks.attack_transcript(game)}
    if "epsilon" in SETTINGS[run]:
        return record
    return record | {name: aucs[run] for name, aucs in forge(case, seed).items()}


def _table(results: Results) -> str:
    rows = []
    for setting in SETTINGS:
        runs = [record for data in TITLES for record in results.of(data, setting)]
        cells = (" / ".join(f"{run[name]:.2f}" for run in runs if name in run) for name in ATTACKS)
        title = setting.replace("epsilon=", "ε = ").replace("per client", "no protection")
        rows.append([title, *(cell or "not run" for cell in cells)])
    return format_table([" / ".join(TITLES.values()), *ATTACKS.values()], rows)


EXPERIMENT = Experiment(
    "leakage", grid(case=TITLES, run=SETTINGS, seed=[0]), measure, {"leakage": _table}
)
