"""The models that a simulation's clients get back, and their accuracy on own and all test data."""

from collections.abc import Iterator, Mapping
from dataclasses import replace
from functools import cached_property
from pathlib import Path

from fedkd._utils.compute_settings import default_device
from fedkd._utils.files import read_arrays
from fedkd._utils.host_process import own_process
from fedkd._utils.logs import warn_all
from fedkd._utils.progress import announce, track
from fedkd.app.baselines.site_comparison import (
    PersonalizationInputs,
    read_nesting,
    read_selection,
    score_client_models,
)
from fedkd.data.bins import Bins
from fedkd.data.labels import LabelSpec
from fedkd.distillation.classifier import TrainedClassifier
from fedkd.distillation.personalize import fit_personalized
from fedkd.errors import Notice, rescope_error_key
from fedkd.federation.client_config import CLIENT_CONFIG_FILE
from fedkd.federation.run_directory import RunDirectory
from fedkd.metrics.client_accuracy import client_accuracies
from fedkd.models import is_deep
from fedkd.models.determinism import single_thread
from fedkd.models.training.trainer import predict_logits
from fedkd.results.stored_settings import read_scenario_values


class ClientModels(Mapping[str, TrainedClassifier]):
    """Each simulated client's model by name. It is trained when it is first looked up.

    That happens in the calling process, on its GPU if it has one, even if the run used Ray.

    Args:
        folder: The directory of one seed.
        has_student: Whether it has a classifier to personalize. A model that the algorithm itself
            left at a client takes precedence.
    """

    def __init__(self, folder: RunDirectory, *, has_student: bool) -> None:
        self._folder = folder
        self._saved = folder.client_models()
        self._loaded: dict[str, TrainedClassifier] = {}
        self._indices = {}
        for index, name in enumerate(folder.read_manifest().clients):
            is_simulated = (folder.client(index) / CLIENT_CONFIG_FILE).is_file()
            if name in self._saved or (has_student and is_simulated):
                self._indices[name] = index

    def __getitem__(self, name: str) -> TrainedClassifier:
        if name not in self:
            raise KeyError(f"{name!r} is not one of the clients {list(self)}.")
        if name not in self._loaded:
            saved = self._saved.get(name)
            self._loaded[name] = self._load(saved) if saved else self._personalize(name)
        return self._loaded[name]

    def __contains__(self, name: object) -> bool:
        return name in self._indices

    def __iter__(self) -> Iterator[str]:
        return iter(self._indices)

    def __len__(self) -> int:
        return len(self._indices)

    def __repr__(self) -> str:
        return f"ClientModels({list(self)})"

    @own_process()
    def load_saved(self) -> None:
        """Load the run's saved models now, without training any."""
        for name in self:
            _ = self[name] if name in self._saved else self._student

    @own_process()
    def score(self) -> dict[str, dict[str, float]]:
        """Return each model's ``own_accuracy`` and ``accuracy``, where there are test samples."""
        folder = self._folder
        truth = read_arrays(folder.test_labels) if self and folder.test_labels.is_file() else {}
        if not len(truth.get("test", ())):
            return score_client_models(folder)  # out of fold, with `data.cv`
        inputs = folder.public_inputs("test")
        scores = {}
        for name, index in track(self._indices.items(), "Client models"):
            with single_thread():
                logits = predict_logits(self[name].model, inputs)
            is_correct = logits.argmax(axis=1) == truth["test"]
            scores[name] = client_accuracies(is_correct, truth["client"] == index)
        return scores

    @cached_property
    def _student(self) -> TrainedClassifier:
        return TrainedClassifier.load(self._folder.main_student, self._folder.cache.root)

    def _load(self, saved: Path) -> TrainedClassifier:
        """Load a model to predict the user's own labels. Its client knew only the class names."""
        folder = self._folder
        settings = read_scenario_values(folder.scenario)
        labels = LabelSpec(
            settings.get("data", {}).get("label_column", "label"),
            original=settings.get("labels", {}).get("original", {}),
        )
        model = TrainedClassifier.load(saved, folder.cache.root)
        return replace(model, labels=labels, bins=Bins.load(folder.main_student))

    @own_process()
    def _personalize(self, name: str) -> TrainedClassifier:
        student = self._student
        index = self._indices[name]
        client = self._folder.client(index)
        site = PersonalizationInputs.read(client, student.spec, self._folder.cache.root)
        site = replace(site, selection=read_selection(self._folder, index))
        train, test = site.with_nesting(read_nesting(self._folder), index).fine_samples
        if is_deep(site.config.teacher):
            announce(f"Training the model of {name} in this process, on {default_device()}.")
        with rescope_error_key("model", "teacher"):
            model, _ = fit_personalized(student, train, site.own_model, site.queries, test)
        if not model.blend.intercept:
            _warn(name, "personalized", model.describe())
        elif not model.is_calibrated:
            _warn(name, "calibrated", model.describe())
        return model


def _warn(name: str, step: str, reason: str) -> None:
    text = f"The model of {name} is not {step}. {reason}"
    warn_all([Notice(text, code="not_personalized", sites=[name])])
