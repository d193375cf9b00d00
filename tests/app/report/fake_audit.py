"""Writers of synthetic audit results."""

from collections.abc import Sequence
from pathlib import Path
from typing import Any

from fedkd._utils.files import write_json


def write_fake_audit(seed: Path, clients: Sequence[str], auc: float) -> None:
    """Write an ``audit.json`` in which the best attack on each client reaches ``auc``."""

    def attack(auc: float) -> dict[str, Any]:
        rates = {
            f"tpr_at_{level}{suffix}": 0.1 for level in ("1pct", "0.1pct") for suffix in _SUFFIXES
        }
        bounds = {
            "roc": [[0.002, 0.1, 1], [0, 0.3, 1]],
            "n": 500,
            "epsilon_lower": 1.2,
            "epsilon_upper": None,
        }
        return {"auc": auc, "low": auc - 0.03, "high": auc + 0.03, **rates, **bounds}

    attacks = {"confidence": attack(auc - 0.1), "cooperative-lira": attack(auc)}
    label_inference = {"tv": 0.1, "constant_tv": 0.2, "uniform_tv": 0.3}
    values = {
        "seed": int(seed.name),
        "label_inference": dict.fromkeys(clients, label_inference),
        "membership": dict.fromkeys(clients, attacks),
        "membership_pooled": attacks,
        "embeddings": {},
        "violations": [],
        "notes": ["Only the sum over clients reached the server."],
    }
    write_json(seed / "audit.json", values)


_SUFFIXES = ("", "_low", "_high")
