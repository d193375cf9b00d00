"""The settings, of which the server and every client have their own copy."""

from torch import nn

from digits.data import CLASS_NAMES, load_transfer

NUM_CLIENTS = 2


def build_student():
    """Return an untrained network from 64 pixels to the logits of 10 digits."""
    return nn.Sequential(nn.Linear(64, 64), nn.ReLU(), nn.Linear(64, 10))


def build_scenario(student):
    """Return the scenario. A finished run is reused, so change its name to train again."""
    return {
        "name": "digits",
        "data": {"source": load_transfer(), "labeled": False, "input_type": "table"},
        "labels": {"keep": CLASS_NAMES},
        "clients": {"count": NUM_CLIENTS, "evaluate_student": False},
        "student": {"model": student, "epochs": 30, "learning_rate": 0.01},
        "algorithm": {"name": "anchored", "rounds": 2, "bounded": True},
    }
