"""A callback that records its calls."""

from fedkd import Callback


class History(Callback):
    def __init__(self):
        self.calls = []
        self.rounds = []

    def on_train_begin(self, seed):
        self.calls.append((seed, "begin"))

    def on_round_end(self, metrics):
        self.calls.append((metrics.seed, metrics.round))
        self.rounds.append(metrics)

    def on_train_end(self, seed):
        self.calls.append((seed, "end"))

    def steps(self, seed=0):
        return [step for owner, step in self.calls if owner == seed]

    def losses(self, seed=0):
        return [metrics.val_loss for metrics in self.rounds if metrics.seed == seed]
