"""Find and check the earlier student that a run updates, and give the run its own copy.

``fedkd.fit``, ``fedkd run --from`` and ``fedkd deploy submit --from`` all go through
:class:`SavedParent`. The server then only reads the new run's directory.
"""

import re
import shutil
from collections.abc import Sequence
from dataclasses import dataclass, replace
from functools import cached_property
from itertools import filterfalse
from pathlib import Path
from typing import Any, Self

import numpy as np

from fedkd._utils.files import read_text_or_none
from fedkd.app.infer.inheritance import Inheritance
from fedkd.app.prepare.parent_origin import find_origin
from fedkd.app.report.model_cards import describe_ancestor, describe_saved_ancestor
from fedkd.app.report.replay_samples import read_replay_samples, run_samples
from fedkd.app.scenario.config import AnyScenario, Scenario
from fedkd.app.scenario.parent import KEY, find_run, parent_error, parent_students
from fedkd.app.scenario.parent_settings import read_parent_settings
from fedkd.data.bins import Bins
from fedkd.data.class_table import NO_CLASSES, ClassTable
from fedkd.data.labels import LabelSpec
from fedkd.data.schema import DataSchema, ImageSchema
from fedkd.data.schema.extension import can_follow, cell_type
from fedkd.data.types.base import Inputs
from fedkd.data.types.spec import InputSpec
from fedkd.data.types.storage import write_dataset
from fedkd.data.types.table import to_data_schema
from fedkd.errors import Notice
from fedkd.federation.ancestors import (
    Ancestor,
    read_ancestors,
    unprotected_clients,
    write_ancestors,
)
from fedkd.federation.run_directory import RunDirectory
from fedkd.generators.hashed_texts import HashedTextKind
from fedkd.models.serialization import README_FILE, read_metadata
from fedkd.results.seed_result import read_result
from fedkd.students.parent.experience import Experience, noise_of, run_noise

_CARD_SIZES = re.compile(r"^- (\d+) (?:site|client)s? with ([\d,]+) private samples", re.MULTILINE)
_FEW_SAMPLES = ("empty_class", "rare_classes")
_OMIT = "or train afresh without a parent."


@dataclass(frozen=True)
class SavedParent:
    """An earlier student on disk, which is only ever read.

    Attributes:
        student: Its directory.
        output_dir: Where to look for its run, if it is a saved copy.
    """

    student: Path
    output_dir: Path | None = None

    @classmethod
    def at(cls, path: str, seed: int = -1) -> Self:
        """Return a saved student, or that of a run's same seed, or else of its first."""
        students = parent_students(path)
        return cls(students.get(seed) or next(iter(students.values())))

    @classmethod
    def of(cls, scenario: AnyScenario, seed: int) -> Self | None:
        """Return the parent of a simulation's seed, if it has one."""
        if scenario.run.parent is None:
            return None
        output_dir = Path(scenario.run.output_dir).absolute()
        return replace(cls.at(scenario.run.parent, seed), output_dir=output_dir)

    @cached_property
    def run(self) -> RunDirectory | None:
        """The finished run that has trained the student, unless it was saved elsewhere."""
        return find_run(self.student)

    @cached_property
    def origin(self) -> RunDirectory | None:
        """The run that says which samples it has seen: its own, or the one it was saved from."""
        if self.run is not None or self.output_dir is None:
            return self.run
        return find_origin(self.student, self.output_dir)

    @property
    def has_upper_bounds(self) -> bool:
        """Whether that run had too few fair test samples."""
        return bool(self.origin and read_result(self.origin).upper_bound)

    @property
    def name(self) -> str:
        """The ID of its job or run, or else the name of its directory."""
        return self.run.root.parent.name if self.run else self.student.name

    @cached_property
    def class_names(self) -> tuple[str, ...]:
        """Its classes, in the order of its outputs."""
        from fedkd.models.saved_classifier import load_class_names  # noqa: PLC0415  # PyTorch

        return load_class_names(self.student)

    @cached_property
    def classes(self) -> ClassTable:
        """The label that it predicts for each class, and the other names that its data had."""
        renamed = read_parent_settings(self.student)["labels"].get("rename", {})
        return replace(
            ClassTable.of(self.class_names, LabelSpec.load(self.student)),
            renamed={old: str(new) for old, new in renamed.items() if str(new) in self.class_names},
        )

    @cached_property
    def spec(self) -> InputSpec:
        """The inputs that it reads."""
        return InputSpec.load(self.student)

    @property
    def schema(self) -> DataSchema:
        """The columns of its table or the format of its images, and otherwise an empty schema."""
        if self.spec.input_type == "table":
            return to_data_schema(self.spec.schema)
        is_image = self.spec.input_type == "image" and self.spec.schema
        return DataSchema(image=ImageSchema(**self.spec.schema) if is_image else None)

    @property
    def inheritance(self) -> Inheritance:
        """What ``fedkd.fit`` need not infer again."""
        bins = Bins.load(self.student)
        settings = read_parent_settings(self.student)
        return Inheritance(
            NO_CLASSES if bins else self.classes,
            self.spec,
            self.schema,
            replace(bins, is_drafted=bool(settings["labels"].get("drafted"))) if bins else 0,
            label_column=LabelSpec.load(self.student).column,
            group_column=settings["data"].get("group_column"),
            geometry=settings["labels"],
        )

    @cached_property
    def ancestors(self) -> list[Ancestor]:
        """The releases behind it: those of its own job, and then those of its ancestors."""
        if self.run is not None:
            return [describe_ancestor(self.name, read_result(self.run)), *read_ancestors(self.run)]
        return [describe_saved_ancestor(self.name, self.student, self._stated_sizes[1])]

    def check(self, scenario: AnyScenario, class_names: Sequence[str], inputs: Inputs) -> None:
        """Raise :class:`ScenarioError` unless a run can update this student.

        Args:
            scenario: The new run's settings.
            class_names: Its classes.
            inputs: Samples of its type and schema.
        """
        from fedkd.distillation.classifier import TrainedClassifier  # noqa: PLC0415  # PyTorch

        scenario = require_student(scenario, self.name)
        self.check_inputs(InputSpec.of(inputs))
        bins = Bins.load(self.student)
        edges = list(bins.edges) if bins else []
        if edges != list(scenario.labels.bins or ()):
            message = f"$key is $value, but the parent has {edges or 'classes, and no bins'}."
            hint = f"Use the same, {_OMIT}"
            raise parent_error(message, "labels.bins", list(scenario.labels.bins or ()), hint)
        if lost := [name for name in self.class_names if name not in class_names]:
            message = "$key lacks the parent's classes $value."
            hint = f"List them too, even if no site has samples of them, {_OMIT}"
            raise parent_error(message, "labels.keep", lost, hint)
        self._check_queries(scenario)
        TrainedClassifier.load(self.student)  # Fail before any client has spent its budget.

    def check_guarantee(self, scenario: Scenario) -> list[Notice]:
        """Warn if only the run has DP. The student then has no guarantee."""
        if not (scenario.plan.privacy.uses_dp and unprotected_clients(self.ancestors)):
            return []
        text = (
            "The parent has learned from releases without DP, so the new student will have no "
            "guarantee. Epsilon only covers what the sites send in this run. For a student with a "
            f"guarantee, use a parent with DP, {_OMIT}"
        )
        return [Notice(text, code="parent_without_dp")]

    def drop_known_classes(self, warnings: Sequence[str]) -> list[str]:
        """Leave out the warnings about too few samples of classes that it already knows."""

        def is_known(warning: str) -> bool:
            if not (isinstance(warning, Notice) and warning.code in _FEW_SAMPLES):
                return False
            names = warning.details.get("classes") or [warning.details["name"]]
            return set(names) <= set(self.class_names)

        return list(filterfalse(is_known, warnings))

    def check_inputs(self, new: InputSpec) -> None:
        """Raise :class:`ScenarioError` for another input type, or a column that it cannot read."""
        old = self.spec
        if new.input_type != old.input_type:
            message = f"The data has $value inputs, but the parent reads {old.input_type!r} ones."
            hint = f"Pass a parent for the same inputs, correct `data.input_type`, {_OMIT}"
            raise parent_error(message, "data.input_type", new.input_type, hint)
        if old.input_type == "array" and old.schema != new.schema:
            message = f"The arrays are $value, but the parent reads {dict(old.schema)}."
            hint = f"Use the same shape, {_OMIT}"
            raise parent_error(message, "data.source", dict(new.schema), hint)
        if old.input_type != "table":
            return
        schema = to_data_schema(new.schema)
        if gone := [name for name in self.schema.names if name not in schema.names]:
            message = "The parent reads the columns $value, which the new inputs lack."
            hint = f"Restore them under these names, empty if they are no longer recorded, {_OMIT}"
            raise parent_error(message, "data.input_columns", gone, hint)
        for column in self.schema.fields:
            if not can_follow(schema[column.name], column):
                message = (
                    f"The column $value has {cell_type(schema[column.name])}, but the parent read "
                    f"{cell_type(column)} in it."
                )
                hint = (
                    "Convert it back, and give any new form of it another name, which makes it a "
                    f"new column, {_OMIT}"
                )
                raise parent_error(message, "data.schema", column.name, hint)

    def _check_queries(self, scenario: Scenario) -> None:
        """Refuse synthetic queries that only another model than the parent's can read."""
        kind = scenario.plan.generator if scenario.plan.sampling else None
        metadata = read_metadata(self.student)
        if kind is HashedTextKind:
            can_read = not kind.check_student({"model": metadata.kind, **metadata.values})
        elif kind is not None and kind.reads_features:
            can_read = self._has_frozen_model(scenario)
        else:
            return
        if not can_read:
            message = (
                f"The synthetic queries only suit the model $value, but the parent is another "
                f"{metadata.kind!r} model."
            )
            hint = f"Give the student the parent's model, add public samples, {_OMIT}"
            raise parent_error(message, "student.model", scenario.student.model, hint)

    def _has_frozen_model(self, scenario: Scenario) -> bool:
        """Return whether the parent is a head on the frozen model of the scenario's student."""
        from fedkd.students.parent.start import shares_frozen_model  # noqa: PLC0415  # PyTorch

        return shares_frozen_model(self.student, scenario.student)

    def copy_to(self, run: RunDirectory) -> None:
        """Give a run its own copy of all that it needs, so that the parent's run can be deleted."""
        shutil.rmtree(run.parent_student, ignore_errors=True)  # An interrupted copy is incomplete.
        shutil.copytree(self.student, run.parent_student, copy_function=shutil.copyfile)
        write_ancestors(run, self.ancestors)
        samples = self._samples()
        if samples is not None:
            write_dataset(run.parent_samples, samples, compact=True)
        experience = Experience.load(self.student) or self._first_experience(samples)
        if experience is not None:
            experience.save(run.parent_student)

    def _samples(self) -> Inputs | None:
        """Return the synthetic or public samples that it was distilled on, if any were kept."""
        return run_samples(self.run) if self.run else read_replay_samples(self.student)

    def _first_experience(self, samples: Inputs | None) -> Experience | None:
        """Estimate the samples and noise behind a student that had no parent itself."""
        from fedkd.calibration.decisions import DecisionRule  # noqa: PLC0415  # slow import

        clients: dict[str, int] = {}
        if self.run is not None and samples is not None:
            result = read_result(self.run)
            clients = {name: int(c.get("num_samples", 0)) for name, c in result.clients.items()}
            size = result.num_private
            noise = run_noise(self.run)
            frequencies = _mean_prediction(self.student, samples)
        else:
            num_clients, size = self._stated_sizes
            noise = noise_of(self.ancestors[0].weakest(), num_clients)
            # The weights of the balanced rule are the only trace of the class frequencies.
            weights = DecisionRule.load(self.student).class_weights or [1.0] * len(self.class_names)
            frequencies = 1 / np.clip(weights, 1e-6, None)
            if samples is not None:
                frequencies = _mean_prediction(self.student, samples)
        counts = (size * frequencies / frequencies.sum()).tolist()
        by_name = dict(zip(self.class_names, counts, strict=True))
        return Experience.of(by_name, noise, clients) if size else None

    @property
    def _stated_sizes(self) -> tuple[int, int]:
        """The number of clients and of samples on its model card, which alone has them, or 0."""
        found = _CARD_SIZES.search(read_text_or_none(self.student / README_FILE) or "")
        return (int(found[1]), int(found[2].replace(",", ""))) if found else (0, 0)


def require_student(scenario: AnyScenario, name: str) -> Scenario:
    """Return a scenario unchanged, or raise :class:`ScenarioError` if it cannot update a parent."""
    if not (isinstance(scenario, Scenario) and scenario.plan.has_student):
        message = "$key is $value, but only a run with a global classifier can update a student."
        raise parent_error(message, KEY, name, "Omit it.")
    return scenario


def _mean_prediction(student: Path, samples: Inputs) -> Any:
    from fedkd.models.determinism import single_thread  # noqa: PLC0415  # PyTorch
    from fedkd.models.saved_classifier import load_classifier  # noqa: PLC0415
    from fedkd.models.training.trainer import predict_proba  # noqa: PLC0415

    with single_thread():
        return predict_proba(load_classifier(student), samples).mean(axis=0)
