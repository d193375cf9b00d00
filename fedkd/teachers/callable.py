"""A function of the user's own as a teacher: texts in, label probabilities out."""

from __future__ import annotations

import inspect
from collections.abc import Callable, Iterable, Sequence
from importlib import import_module
from pathlib import Path
from typing import Annotated, Any, Literal

from pydantic import Field

from fedkd._utils.arrays import Float64Array
from fedkd.errors import ModelError, expected
from fedkd.teachers.base import LabelMappedTeacher, parse_predictions


class CallableTeacher(LabelMappedTeacher):
    """A function that takes a list of texts and returns a table of probabilities.

    It returns an array (texts, labels), whose columns ``class_names`` names, or a list of
    ``{label: probability}``.
    """

    model: Literal["callable"] = "callable"
    function: Annotated[str, Field(pattern=r"^\w+(\.\w+)*:\w+$")] = Field(
        description="'package.module:function', importable on the client's machine"
    )

    def files(self) -> Iterable[Path]:
        """Return the file that defines the function."""
        source = inspect.getsourcefile(inspect.unwrap(self._function()))
        return () if source is None else (Path(source),)

    def predict_raw(self, texts: Sequence[str]) -> tuple[tuple[str, ...] | None, Float64Array]:
        """Return what the function says, with its label names where it tells them."""
        return parse_predictions(self._function()(list(texts)))

    def _function(self) -> Callable[..., Any]:
        module, _, name = self.function.partition(":")
        try:
            function: Callable[..., Any] = getattr(import_module(module), name)
        except Exception as error:  # importing runs the user's own code
            relation = f"be importable ({error!r})"
            remedy = "PYTHONPATH=., or installing its package"
            raise ModelError(
                expected("teacher.function", self.function, relation, remedy)
            ) from error
        return function
