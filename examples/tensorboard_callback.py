"""Log each round to TensorBoard (``pip install tensorboard``, ``tensorboard --logdir logs``)."""

from torch.utils.tensorboard import SummaryWriter

import fedkd

SCALARS = ("student_accuracy", "client_own_accuracy", "client_all_accuracy", "val_loss")


class TensorBoardCallback(fedkd.Callback):
    """Writes one TensorBoard run per seed and row of the results."""

    def __init__(self, log_dir: str) -> None:
        self.log_dir = log_dir
        self.writers: dict[int, dict[str, SummaryWriter]] = {}

    def on_round_end(self, metrics: fedkd.RoundMetrics) -> None:
        """Write the scores that the round has."""
        writers = self.writers.setdefault(metrics.seed, {})
        if metrics.name not in writers:
            # Replace any earlier curve, since a resumed run reports all of its rounds again.
            folder = f"{self.log_dir}/{metrics.name}/seed-{metrics.seed}"
            writers[metrics.name] = SummaryWriter(folder, purge_step=0, flush_secs=5)
        for key in SCALARS:
            if getattr(metrics, key) is not None:
                writers[metrics.name].add_scalar(key, getattr(metrics, key), metrics.round)

    def on_train_end(self, seed: int) -> None:
        """Close the seed's files."""
        for writer in self.writers.pop(seed, {}).values():
            writer.close()


scenario = {
    "data": {"source": "sklearn:digit-images"},
    "clients": {"count": 3},
    "algorithm": [{"name": "fd", "rounds": 3}, {"name": "fedproto", "rounds": 3}],
}
fedkd.run(scenario, callbacks=[TensorBoardCallback("logs/digits")])
