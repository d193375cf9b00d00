"""A teacher that wraps a user-defined Python function."""

from __future__ import annotations

import inspect
from collections.abc import Callable, Iterable, Sequence
from importlib import import_module
from pathlib import Path
from typing import Annotated, Any, Literal

from pydantic import Field

from fedkd._utils.arrays import Float64Array
from fedkd.errors import ModelError
from fedkd.teachers.base import LabelMappedTeacher, parse_predictions


class CallableTeacher(LabelMappedTeacher):
    """A Python function that maps a list of texts to class probabilities.

    It returns either a list of ``{class: probability}`` dicts, or an array of shape
    (num_texts, num_classes) whose columns are named by ``class_names``.
    """

    model: Literal["callable"] = "callable"
    function: Annotated[str, Field(pattern=r"^\w+(\.\w+)*:\w+$")] = Field(
        description="Prediction function as 'package.module:function', importable on the client."
    )

    def files(self) -> Iterable[Path]:
        """Return the file that defines the function."""
        source = inspect.getsourcefile(inspect.unwrap(self._function()))
        return () if source is None else (Path(source),)

    def predict_raw(self, texts: Sequence[str]) -> tuple[tuple[str, ...] | None, Float64Array]:
        """Call the function and return its class names, if any, and probabilities."""
        return parse_predictions(self._function()(list(texts)))

    def _function(self) -> Callable[..., Any]:
        module, _, name = self.function.partition(":")
        try:
            function: Callable[..., Any] = getattr(import_module(module), name)
        except Exception as error:  # importing runs arbitrary user code
            raise ModelError(
                f"Cannot import the function $value given by $key ({error!r}).",
                key="teacher.function",
                value=self.function,
                hint="Install its package or add its directory to PYTHONPATH.",
            ) from error
        return function
