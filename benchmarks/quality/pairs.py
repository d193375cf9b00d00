"""Compare text pairs with joined texts on SICK.

Run ``python -m benchmarks.quality.pairs [MODEL ...]``.
"""

from __future__ import annotations

import sys
from itertools import product
from pathlib import Path

import fedkd
from fedkd._utils.files import read_json_or_none, write_json

RESULTS = Path(__file__).parents[1] / "results" / "pairs.json"
INPUTS = {"joined": {}, "pair": {"input_type": "pair", "input_columns": ["premise", "hypothesis"]}}
MODELS = {"bow": {}, "encoder": {"name": "sentence-transformers/all-MiniLM-L6-v2"}}


def main(models: list[str]) -> None:
    """Run the missing combinations with default settings."""
    results = read_json_or_none(RESULTS) or {}
    for model, inputs, seed in product(models, INPUTS, range(3)):
        if (key := f"{model}/{inputs}/{seed}") in results:
            continue
        scenario = {
            "name": "pairs",
            "seeds": [seed],
            "data": {
                "source": "sick_nli",
                "transfer": {"from": "train", "max_samples": 1500},
                **INPUTS[inputs],
            },
            "clients": {"count": 4, "partition": {"by": "dirichlet", "alpha": 1.0}},
            "teacher": {"model": model, **MODELS[model]},
            "student": {"model": model, **MODELS[model]},
            "method": [{"name": "knot"}],
        }
        scores = fedkd.run(scenario).metrics.loc["knot/mixture/size", ["accuracy", "macro_f1"]]
        results[key] = {name: round(float(value), 4) for name, value in scores.items()}
        write_json(RESULTS, results)


if __name__ == "__main__":
    main(sys.argv[1:] or list(MODELS))
