"""The arguments of ``fedkd.fit`` as one typed value. This module is quick to import."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING, Any, Literal

if TYPE_CHECKING:
    from fedkd.algorithms import Algorithm
    from fedkd.app.run.run_result import RunResults
    from fedkd.callbacks import Callback
    from fedkd.data.schema import DataSchema
    from fedkd.distillation.classifier import TrainedClassifier


@dataclass(frozen=True, kw_only=True, eq=False, repr=False)
class FitRequest:
    """One call of :func:`fedkd.fit`, which documents the fields. They are not validated yet."""

    sites: Iterable[Any] | Mapping[Any, Any] | str | Path
    label: str | None
    public: Any
    share: str | None
    parent: RunResults | TrainedClassifier | str | Path | None
    topics: int | None
    student: Any
    teachers: Any
    training_step: Callable[..., Any] | None
    algorithm: str | Algorithm | Mapping[str, Any] | Sequence[Any] | None
    method: str | Mapping[str, Any] | Sequence[Any] | None
    epsilon: float | Literal[False] | None
    schema: DataSchema | Mapping[str, Any] | str | Path | None
    text: str | Sequence[str] | Literal[False] | None
    group: str | Literal[False] | None
    bins: int | Sequence[float] | None
    cv: int | None
    n_jobs: int | None
    overrides: Mapping[str, Any] | None
    fresh: bool
    callbacks: Sequence[Callback]
    progress: bool
