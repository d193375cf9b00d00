"""A small project in the working directory, for tests of sequences of commands."""

from pathlib import Path

import tomli_w

import fedkd
from tests.cache.tiny import write_data

NAME = Path("runs/study")
TEXTS = ["zagq zbhq zciq", "zdjq zekq zflq"]
MODEL = {"model": "bow", "num_features": 64, "max_steps": 3}
SCENARIO = {
    "name": "study",
    "data": {
        "source": "data.csv",
        "transfer": {"source": "public.csv", "num_augmented": 0},
    },
    "clients": {"count": 2},
    "teacher": MODEL,
    "student": MODEL,
    "method": [{"name": "cross-entropy"}],
    "algorithm": [{"name": "one-shot"}],
    "run": {"baselines": False},
}


def write_project(folder: Path = Path()) -> None:
    write_data(folder / "data.csv", size=90)
    write_data(folder / "public.csv", seed=99, size=30)
    (folder / "study.toml").write_text(tomli_w.dumps(SCENARIO))


def run(changes=None, **options):
    return fedkd.run("study.toml", changes, **options)


def predict(folder: Path = NAME, method: str | None = None) -> list[list[float]]:
    return fedkd.load_student(folder, method).predict_proba(TEXTS).tolist()
