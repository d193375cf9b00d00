"""A user's module never gets more samples at once than its ``batch_size``."""

from functools import partial

import numpy as np
import pytest

import fedkd
from fedkd._utils.files import read_json, write_json
from fedkd.data.samples import Samples
from fedkd.data.types.array import Arrays
from fedkd.errors import FedkdError
from fedkd.models.safe_load import architecture_hash
from fedkd.models.saved_classifier import load_classifier
from fedkd.models.training import embeddings, trainer
from fedkd.models.training.anchored_teacher import AnchoredTask

from .own_modules import Net, X, Y, built, settings_of

MANY = Arrays(np.tile(X, (4, 1, 1)))


class Limited(Net):
    def __init__(self, limit):
        super().__init__()
        self.limit = limit

    def forward(self, x):
        if len(x) > self.limit:
            pytest.fail(f"a batch of {len(x)}")  # No `except Exception` hides this.
        return super().forward(x)


@pytest.mark.slow
@pytest.mark.parametrize("options", [{}, {"batch_size": 3}, {"batch_size": 1}], ids=str)
def test_batch_size_bounds_trials_training_and_a_loaded_model(options, tmp_path):
    settings = settings_of(partial(Limited, options.get("batch_size", 64)), **options)
    settings.check_module(Arrays(X), 2, "student")
    model = settings.build(2, seed=0, public_inputs=MANY)
    trainer.fit(model, Arrays(X), trainer.hard_label_loss(Y), settings, seed=0)
    model.save(tmp_path, "ab")
    loaded = load_classifier(tmp_path)
    embeddings.embed(loaded, MANY)
    trainer.predict_proba(loaded, MANY, batch_size=100)  # as a frozen teacher
    AnchoredTask(MANY, Samples.of(Arrays(X), Y), share=1.0, seed=0).teach_from_student(
        loaded, settings
    )


def test_teachers_batch_size_bounds_the_student_that_it_receives():
    student = built(partial(Limited, 4))
    trainer.predict_proba(settings_of(Net, batch_size=4).limit_batches(student), MANY)


def test_distill_bounds_its_teachers_and_its_student():
    fedkd.distill([Limited(4)], X, Limited(4), batch_size=4, epochs=1).predict(X)


def test_model_saved_without_a_batch_size_has_the_default_and_the_same_architecture(tmp_path):
    built(partial(Limited, 64)).save(tmp_path, "ab")
    structure = architecture_hash(tmp_path)
    metadata = read_json(tmp_path / "fedkd.json")
    del metadata["max_batch_size"]
    write_json(tmp_path / "fedkd.json", metadata)
    assert architecture_hash(tmp_path) == structure
    trainer.predict_proba(load_classifier(tmp_path), MANY)

    write_json(tmp_path / "fedkd.json", metadata | {"max_batch_size": 0})
    with pytest.raises(FedkdError):
        load_classifier(tmp_path)
