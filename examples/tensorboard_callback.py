"""Log each round to TensorBoard (``pip install tensorboard``, ``tensorboard --logdir logs``)."""

from torch.utils.tensorboard import SummaryWriter

import fedkd


class TensorBoardCallback(fedkd.Callback):
    """Writes one curve per seed."""

    def __init__(self, log_dir: str) -> None:
        self.log_dir = log_dir
        self.writers: dict[int, SummaryWriter] = {}

    def on_train_begin(self, seed: int) -> None:
        """Replace any earlier curve, since a resumed run reports all of its rounds again."""
        self.writers[seed] = SummaryWriter(f"{self.log_dir}/seed-{seed}", purge_step=0)

    def on_round_end(self, metrics: fedkd.RoundMetrics) -> None:
        """Write whether the round was kept, and any validation loss."""
        writer = self.writers[metrics.seed]
        writer.add_scalar("kept", int(metrics.kept), metrics.round)
        if metrics.val_loss is not None:
            writer.add_scalar("val_loss", metrics.val_loss, metrics.round)
        writer.flush()

    def on_train_end(self, seed: int) -> None:
        """Close the seed's file."""
        self.writers.pop(seed).close()


scenario = {
    "name": "clusters",
    "data": {"source": "generated:clusters", "max_samples": 2000},
    "clients": {"count": 3},
    "run": {"baselines": False},
}
fedkd.run(scenario, callbacks=[TensorBoardCallback("logs/clusters")])
