"""Tune a student with Optuna (``pip install optuna``), selecting on validation data."""

import optuna
from sklearn.datasets import load_wine
from sklearn.metrics import log_loss
from sklearn.model_selection import train_test_split

import fedkd

wines = load_wine(as_frame=True).frame
# fedkd never sees the validation rows. It splits the others into the clients' data and a test set.
data, validation = train_test_split(wines, test_size=0.25, stratify=wines["target"], random_state=0)

scenario = {
    "name": "wines",
    "data": {
        "source": data,
        "input_type": "table",
        "label_column": "target",
        "transfer": {"max_samples": 500},
    },
    "clients": {"count": 2},
    "method": "cross-entropy",
    "run": {"baselines": False},
}


def objective(trial: optuna.Trial) -> float:
    """Return a student's validation loss. ``result.metrics`` would select on the test set."""
    trial.suggest_float("student.learning_rate", 1e-4, 1e-1, log=True)
    trial.suggest_int("student.epochs", 5, 50)
    student = fedkd.run(scenario, trial.params).student  # the names above are scenario keys
    return log_loss(validation["target"].astype(str), student.predict_proba(validation))


study = optuna.create_study(direction="minimize", sampler=optuna.samplers.TPESampler(seed=0))
study.optimize(objective, n_trials=4)  # Use dozens: TPE starts with ten random trials.

best = fedkd.run(scenario, study.best_params)  # reuses the trial's run
print(study.best_params)
print(best.metrics[["accuracy", "nll"]])  # test scores, read only after the selection
