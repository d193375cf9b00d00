"""A plugin with a new input type, signals of any length, and a model for it."""

import json
from typing import Literal

import numpy as np

from fedkd.data.types import Inputs
from fedkd.models import TrainableModel, serialization
from fedkd.models.frozen_features import FeatureClassifier, Head


class Signals(Inputs):
    name, default_model = "signal", "spectrum"

    def __init__(self, signals):
        self.signals = [[float(value) for value in signal] for signal in signals]

    @classmethod
    def from_columns(cls, columns, origin, root):
        (cells,) = columns.values()
        return cls(cells)

    def __len__(self):
        return len(self.signals)

    def sample(self, index):
        return self.signals[index]

    def select(self, indices):
        return Signals(self.signals[index] for index in indices)

    def concat(self, others):
        return Signals(signal for part in (self, *others) for signal in part)

    def content_keys(self):
        return list(map(repr, self.signals))

    def write(self, file):
        file.write(json.dumps(self.signals).encode())

    @classmethod
    def from_buffer(cls, buffer):
        return cls(json.loads(bytes(buffer)))


class SpectrumClassifier(FeatureClassifier):
    def embed(self, samples):
        spectra = [np.abs(np.fft.rfft(signal, 16)) for signal in samples.signals]
        return np.array(spectra, np.float32).reshape(-1, 9)

    def save(self, folder, class_names):
        serialization.save_classifier(
            self, folder, class_names, "spectrum", self.module.state_dict()
        )


class Spectrum(TrainableModel):
    input_types, is_portable = ("signal",), True
    model: Literal["spectrum"] = "spectrum"

    def build(self, num_classes, **_):
        return SpectrumClassifier(Head(9, [], num_classes))

    @classmethod
    def load(cls, folder, cache_dir=None):
        classifier = cls().build(len(serialization.read_metadata(folder).class_names))
        classifier.module.load_state_dict(serialization.read_weights(folder))
        return classifier
