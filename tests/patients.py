"""Synthetic clinical tables with the traits of real ones."""

import numpy as np
import pandas as pd

PATIENT_SCHEMA = {
    "fields": [
        {"name": "age", "type": "integer", "constraints": {"minimum": 18, "maximum": 99}},
        {"name": "glucose", "type": "number", "constraints": {"minimum": 30, "maximum": 170}},
        {"name": "smoker", "type": "boolean"},
        {"name": "ward", "constraints": {"enum": ["north", "south", "east", "west"]}},
        {"name": "outcome", "constraints": {"enum": ["ill", "well"]}},
    ]
}


def patients(size: int, seed: int = 0) -> pd.DataFrame:
    """Return four predictors of an outcome, of which about 93% can be predicted."""
    rng = np.random.default_rng(seed)
    age = rng.integers(20, 90, size)
    glucose = rng.normal(100, 15, size).round(1)
    smoker = (rng.random(size) < 0.4) * 1
    ward = rng.choice(["north", "south", "east", "west"], size)
    risk = (age - 55) / 20 + (glucose - 100) / 15 + 2 * smoker + 2 * (ward == "north") - 1.3
    outcome = np.where(risk + rng.normal(0, 0.4, size) > 0, "ill", "well")
    columns = {"age": age, "glucose": glucose, "smoker": smoker, "ward": ward, "outcome": outcome}
    return pd.DataFrame(columns)


def visits() -> pd.DataFrame:
    """Return eight similar visits of 100 patients, whose outcome is a coin toss per patient."""
    rng = np.random.default_rng(0)
    base = rng.normal(size=(100, 8))
    outcome = rng.choice(["ill", "well"], 100)
    who = np.repeat(np.arange(100), 8)
    values = (base[who] + rng.normal(0, 0.05, (800, 8))).round(2)
    frame = pd.DataFrame(values, columns=[f"m{index}" for index in range(8)])
    frame.insert(0, "patient_id", [f"P{index:03}" for index in who])
    return frame.assign(outcome=outcome[who])


def symptoms(size: int, seed: int = 0) -> pd.DataFrame:
    """Return five yes/no answers, so that different people often have equal rows."""
    rng = np.random.default_rng(seed)
    frame = pd.DataFrame((rng.random((size, 5)) < 0.3) * 1, columns=list("abcde"))
    score = 2 * frame.a + frame.b + frame.c + rng.normal(0, 0.3, size)
    return frame.assign(outcome=np.where(score > 1.5, "ill", "well"))


def stays(size: int, seed: int = 0) -> pd.DataFrame:
    """Return a continuous target: a tenth of the age, plus standard normal noise."""
    frame = patients(size, seed).drop(columns="outcome")
    noise = np.random.default_rng(seed + 1).normal(size=size)
    return frame.assign(target=(frame.age / 10 + noise).round(1))
