"""Helpers that interrupt training between epochs."""

from contextlib import contextmanager
from unittest import mock

import pytest

from fedkd.models.training import anchored_teacher, checkpoints, trainer
from fedkd.models.training.checkpoints import Checkpoint
from tests.models.conftest import make, sentences

TEXTS, LABEL = sentences(40)


class Killed(BaseException):
    """Simulates the process being killed."""


@contextmanager
def count_epochs(kill_after=None):
    """Checkpoint and count every epoch, and interrupt the one after ``kill_after`` epochs."""
    epochs, save = [], Checkpoint.save

    def counted(self, variables):
        if len(epochs) == kill_after:
            raise Killed
        epochs.append(save(self, variables))

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(checkpoints, "MIN_INTERVAL", 0)
        patch.setattr(checkpoints, "MAX_OVERHEAD", float("inf"))
        patch.setattr(Checkpoint, "save", counted)
        yield epochs


def kill_in_round():
    """Interrupt a client at the second training step of its anchored teacher."""
    step = mock.Mock(wraps=anchored_teacher.training_step, side_effect=[mock.DEFAULT, Killed])
    return mock.patch.object(anchored_teacher, "training_step", step)


def classifier(model):
    built = make(model, TEXTS)
    history = trainer.fit(built, TEXTS, trainer.hard_label_loss(LABEL), model, seed=0)
    return built.module.state_dict(), history.val_loss
