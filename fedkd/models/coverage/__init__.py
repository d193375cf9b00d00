"""The coverage check: what a model cannot see or has never seen, and sites that differ.

``check``, ``run``, ``predict``, ``distill`` and ``deploy review`` all call :func:`check_coverage`.
Its rules belong to the input types (:meth:`fedkd.data.types.base.Inputs.check_coverage`), except
for those on tokenizers, which depend on the model.
:mod:`fedkd.data.checks.label_checks` examines labels.
"""

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, replace
from pathlib import Path

from fedkd._utils.files import write_json
from fedkd._utils.model_records import read_record
from fedkd.data.coverage.findings import Finding, Labels, Summary, group_findings
from fedkd.data.types.base import Inputs
from fedkd.errors import Notice
from fedkd.models.base import Classifier, ModelConfig

COVERAGE_FILE = "coverage.json"


@dataclass(frozen=True)
class TextUse:
    """A model and the texts that it reads.

    Attributes:
        role: The model's name in messages, such as "teacher" or "student".
        model: Its settings, or the trained classifier.
        train: Texts that it trains on.
        other: Texts that it predicts on.
    """

    role: str
    model: ModelConfig | Classifier
    train: Sequence[str] = ()
    other: Sequence[str] = ()

    @property
    def parts(self) -> list[TextUse]:
        """This use, and that of the encoder if the settings are those of a combined student."""
        from fedkd.models.bow.encoder_part import encoder_part  # noqa: PLC0415  # slow import

        encoder = encoder_part(self.model)
        return [self, replace(self, model=encoder)] if encoder else [self]

    @property
    def can_lose_text(self) -> bool:
        """Whether there is anything to measure. Any real text counts, whether private or public.

        A tokenizer can lose a part of any text. A bag of words reads all of those that it trains
        on, so it needs others to compare them with.
        """
        if isinstance(self.model, ModelConfig) and self.model.model == "bow":
            return bool(self.train and self.other)
        return bool(self.train or self.other)

    @property
    def checkpoint(self) -> tuple[object, ...] | None:
        """The settings that decide how a pretrained model reads texts, or None for other models."""
        settings = dict(self.model) if isinstance(self.model, ModelConfig) else {}
        if not settings.get("name"):
            return None
        return tuple(map(settings.get, ("model", "name", "max_length")))


def check_coverage(
    reference: Summary,
    sites: Mapping[str, Inputs],
    *,
    labels: Labels | None = None,
    others: Mapping[str, Inputs] | None = None,
    texts: Iterable[TextUse] = (),
) -> list[Notice]:
    """Check datasets on their own, against each other and against a student's training inputs.

    The result describes the data, so for private data it must never leave the client.

    Args:
        reference: ``summarize()`` of the transfer set, or empty to skip that comparison.
        sites: The inputs of each site or file by name, which must have the same schema.
        labels: Their class indices, shape (num_samples,), which help to detect swapped codes.
        others: Datasets that are not compared with the sites, such as the transfer set itself.
        texts: The models for :func:`check_texts`.

    Returns:
        One warning per kind of problem. Notices without a ``code`` only report that a model loses
        little text.

    Example:
        >>> from fedkd.data.types import to_inputs
        >>> kilograms = [[60.0 + index] for index in range(40)]
        >>> pounds = [[2.2 * weight] for (weight,) in kilograms]
        >>> sites = {"a": kilograms, "b": kilograms, "c": pounds}
        >>> (warning,) = check_coverage({}, {name: to_inputs(x) for name, x in sites.items()})
        >>> warning.code, warning.details["findings"][0]["site"]
        ('different_units', 'c')
    """
    findings: list[Finding] = []
    for group in (sites, *({name: inputs} for name, inputs in (others or {}).items())):
        if datasets := {name: inputs for name, inputs in group.items() if len(inputs)}:
            known = {name: y for name, y in (labels or {}).items() if name in datasets}
            findings += type(next(iter(datasets.values()))).check_coverage(
                reference, datasets, known
            )
    return group_findings(findings) + check_texts(texts)


def check_texts(uses: Iterable[TextUse]) -> list[Notice]:
    """Measure how much text each model loses. Those that share a checkpoint get one notice.

    The result describes the texts, as that of :func:`check_coverage` does.
    """
    notices: list[Notice] = []
    parts = (part for use in uses for part in use.parts)
    for use in _merge_uses(part for part in parts if part.can_lose_text):
        from fedkd.models.coverage.text_loss import (  # noqa: PLC0415  # slow import
            measure_text_loss,
        )

        notices += measure_text_loss(use.role, use.model, use.train, use.other)
    return notices


def _merge_uses(uses: Iterable[TextUse]) -> list[TextUse]:
    """Pool the texts of the models that share a checkpoint, under a role that names them all."""
    groups: dict[object, list[TextUse]] = {}
    for index, use in enumerate(uses):
        groups.setdefault(use.checkpoint or index, []).append(use)
    return [
        replace(
            group[0],
            role=" and ".join(dict.fromkeys(use.role for use in group)),
            train=[text for use in group for text in use.train],
            other=[text for use in group for text in use.other],
        )
        for group in groups.values()
    ]


def save_reference(folder: Path, reference: Summary) -> None:
    """Save the summary of a student's transfer set in its directory, unless it is empty."""
    if reference:
        write_json(folder / COVERAGE_FILE, reference)
    else:
        (folder / COVERAGE_FILE).unlink(missing_ok=True)


def load_reference(folder: Path) -> Summary:
    """Return the summary that was saved with a student, or an empty one."""
    return read_record(folder / COVERAGE_FILE, dict) or {}
