"""A teacher that is a Python function, or a model that is a Python object."""

import inspect
from collections.abc import Iterable, Sequence
from importlib import import_module
from pathlib import Path
from typing import Annotated, Any, Literal

from pydantic import Field

from fedkd._utils.arrays import FloatArray
from fedkd._utils.session import SESSION_MODULE, current_session
from fedkd.errors import ModelError
from fedkd.models.teachers.brought import BroughtModel
from fedkd.models.teachers.model_teacher import ModelTeacher
from fedkd.models.teachers.pipelines import from_transformers
from fedkd.models.teachers.text_classifier import TextClassifier


class CallableTeacher(ModelTeacher):
    """A Python function that answers a list of texts, a DataFrame or other samples with classes."""

    model: Literal["callable"] = "callable"
    function: Annotated[str, Field(pattern=r"^\w+(\.\w+)*:\w+$")] = Field(
        description="Prediction function or model as 'package.module:name', importable on the "
        "client. At a deployed site, both the service and the operator's commands import it."
    )

    def files(self) -> Iterable[Path]:
        """Return the source files of the named module, and of the function that it may import."""
        if self.function.startswith(f"{SESSION_MODULE}:"):
            return ()
        function = inspect.unwrap(self._function())
        module = import_module(self.function.partition(":")[0])
        owners: list[Any] = [module, function] if inspect.isfunction(function) else [module]
        return tuple(map(Path, dict.fromkeys(filter(None, map(inspect.getsourcefile, owners)))))

    @property
    def kind(self) -> str:
        """What the user's object is."""
        return self.open().kind

    def open(self) -> BroughtModel:
        """Import the function."""
        return BroughtModel(self._function(), "teacher.function")

    def embed(self, inputs: Sequence[Any]) -> tuple[FloatArray, FloatArray]:
        """Return the embeddings and output weights of a Transformers pipeline or PEFT model."""
        classifier = from_transformers(self._function())
        if isinstance(classifier, TextClassifier):
            return classifier.embed(self.user_samples(inputs).given)
        return super().embed(inputs)

    def _function(self) -> Any:
        module, _, name = self.function.partition(":")
        if module == SESSION_MODULE:
            if name not in current_session().functions:
                message = "$key was passed to `fedkd.run` as an object and is no longer available."
                raise ModelError(message, key="teacher.function", value=self.function)
            return current_session().functions[name]
        try:
            return getattr(import_module(module), name)
        except Exception as error:  # importing runs arbitrary user code
            raise ModelError(
                f"Cannot import the function $value given by $key ({error!r}).",
                key="teacher.function",
                value=self.function,
                hint="Install its package or add its directory to PYTHONPATH.",
            ) from error
