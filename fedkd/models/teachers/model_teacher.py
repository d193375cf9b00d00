"""The base of the built-in teacher types, which ask the user's model through one door."""

from abc import abstractmethod
from collections.abc import Callable, Sequence
from typing import Any

from fedkd._utils.arrays import Float64Array
from fedkd.cache.keys import digest
from fedkd.data.types import to_inputs
from fedkd.errors import rescope_error_key
from fedkd.models.teachers.answer_store import AnswerStore
from fedkd.models.teachers.answers import NamedProbs
from fedkd.models.teachers.base import PretrainedTeacher
from fedkd.models.teachers.brought import BroughtModel
from fedkd.models.teachers.originals import SiteSamples, UserSamples


class ModelTeacher(PretrainedTeacher):
    """A pretrained teacher that stands for a :class:`BroughtModel`."""

    input_types = None

    @abstractmethod
    def open(self) -> BroughtModel:
        """Load the model, or raise :class:`~fedkd.errors.ModelError`."""

    @property
    def is_local(self) -> bool:
        """Whether the model is known to compute on this machine."""
        return self.open().is_local

    def predict_raw(self, inputs: Sequence[Any]) -> NamedProbs:
        """Return the model's class names, if any, and its probabilities."""
        return self._predict(inputs, lambda _: None)

    def predict_proba(self, inputs: Sequence[Any], class_names: Sequence[str]) -> Float64Array:
        """Return probabilities of the scenario's classes. A function's first few are checked."""

        def match(output: NamedProbs) -> Float64Array:
            return self.match_outputs(*output, class_names)[0]

        return match(self._predict(inputs, match))

    def user_samples(self, inputs: Sequence[Any]) -> UserSamples:
        """Return the samples as this site's user has them."""
        site = self.site
        samples = site.samples() if site.samples else SiteSamples()
        return samples.restore(to_inputs(inputs), are_private=site.are_samples_private)

    def _predict(self, inputs: Sequence[Any], check: Callable[[NamedProbs], object]) -> NamedProbs:
        site = self.site
        store = None
        if site.stores is not None:
            # Apart from the public ones, or the speed of an answer could reveal a private sample.
            names = [getattr(self, "function", None), getattr(self, "name", None)]
            identity = digest([names, site.code_version, site.are_samples_private])
            store = site.stores.setdefault(identity, AnswerStore(identity))
            store.cache_dir = site.cache_dir if site.code_version else None
        with rescope_error_key("model.eval_batch_size", "teacher.batch_size"):
            return self.open().predict(self.user_samples(inputs), store, check)
