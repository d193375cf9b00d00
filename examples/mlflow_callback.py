"""Log each round to MLflow (``pip install mlflow``), and watch it with ``mlflow ui``."""

import mlflow

import fedkd


class MLflowCallback(fedkd.Callback):
    """Logs one MLflow run per seed. It addresses them by ID, because seeds overlap on Ray."""

    def __init__(self, experiment: str) -> None:
        self.experiment_id = mlflow.set_experiment(experiment).experiment_id
        self.client = mlflow.MlflowClient()
        self.run_ids: dict[int, str] = {}

    def on_train_begin(self, seed: int) -> None:
        """Create the seed's run."""
        run = self.client.create_run(self.experiment_id, run_name=f"seed-{seed}")
        self.run_ids[seed] = run.info.run_id

    def on_round_end(self, metrics: fedkd.RoundMetrics) -> None:
        """Log the scores that the round has, under the name of its row in the results."""
        run_id = self.run_ids[metrics.seed]
        for key in ("student_accuracy", "client_own_accuracy", "client_all_accuracy", "val_loss"):
            value = getattr(metrics, key)
            if value is not None:
                self.client.log_metric(run_id, f"{metrics.name}/{key}", value, step=metrics.round)

    def on_train_end(self, seed: int) -> None:
        """Mark the seed's run as finished."""
        self.client.set_terminated(self.run_ids[seed])


scenario = {
    "name": "clusters",
    "data": {"source": "generated:clusters", "max_samples": 2000},
    "clients": {"count": 3},
    "run": {"baselines": False},
}
fedkd.run(scenario, callbacks=[MLflowCallback("fedkd")])
