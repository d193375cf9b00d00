"""A generated table with numbers, categories and missing values."""

import numpy as np
import pandas as pd


def customers(count, seed=0):
    """A third are positive, which depends on both a number and a category."""
    rng = np.random.default_rng(seed)
    income = rng.choice([2e4, 8e4], count) + rng.normal(0, 3e3, count).round(2)
    plan = rng.choice(np.array(["basic", "prö", None], object), count)
    age = np.where(rng.random(count) < 0.2, np.nan, rng.integers(20, 70, count))
    label = np.where((income > 5e4) & (plan != "basic"), "yes", "no")
    return pd.DataFrame({"income": income, "plan": plan, "age": age, "label": label})
