"""Read a client's private files for a job, and link its runs to a single copy of them."""

import os
from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path

from fedkd._utils.files import write_json
from fedkd.app.deploy.approval.client_check import check_declarations, size_key
from fedkd.app.deploy.approval.data_version import (
    DATA_DIR,
)
from fedkd.app.deploy.approval.privacy_unit import check_rows_are_people
from fedkd.app.deploy.approval.sample_keys import earlier_keys
from fedkd.app.deploy.approval.schema import (
    check_categories,
    validate_rows,
)
from fedkd.app.prepare.deployed.job_setup import ClientSetup
from fedkd.app.scenario.config import AnyScenario, Scenario
from fedkd.cache.keys import digest
from fedkd.data.boilerplate import check_dp_boilerplate
from fedkd.data.checks.quality_checks import find_known_people
from fedkd.data.readers.tables import respell_columns
from fedkd.data.samples import Samples
from fedkd.data.schema import DataSchema
from fedkd.data.split.given import assign_rows, describe_unused, drop_tested, without_split_columns
from fedkd.data.types.spec import InputSpec
from fedkd.data.types.table import TableRows
from fedkd.data.types.text import Texts
from fedkd.errors import DataError, Notice
from fedkd.federation.client_settings import ClientSettings, PrivateFile
from fedkd.federation.deployment_settings import STATE_DIR
from fedkd.federation.privacy import policy as policies
from fedkd.federation.privacy.budget import open_budget
from fedkd.federation.privacy.cohorts import COLUMN_SUFFIX
from fedkd.federation.privacy.config import (
    PrivacyPolicy,
)
from fedkd.models import is_pretrained

_MIN_TEST_SAMPLES = 20


class JobData:
    """The private samples that a job may use. Reading them changes nothing.

    Args:
        folder: The client's directory.
        setup: Reads the files for the job's task.
        settings: The client's ``client.toml``.
        policy: Its policy for the job.
        schema: The schema that tables are read with, or None for other inputs.

    Attributes:
        private: The training set, without the people of earlier budgets.
        test: The local test set, likewise.
        notes: Data quality warnings for the operator.
    """

    def __init__(
        self,
        folder: Path,
        setup: ClientSetup[AnyScenario],
        settings: ClientSettings,
        policy: PrivacyPolicy,
        schema: DataSchema | None,
    ) -> None:
        self._state = folder / STATE_DIR
        self._settings = settings
        self._schema = schema
        self._uses_dp = bool(policy.protected_unit)
        self._keys: dict[str, Sequence[str]] = {}
        self._table: TableRows | None = None  # the training rows, before any schema
        self.notes: list[str] = []

        data = settings.data
        size = getattr(data, size_key(policy))
        self.private = self.test = Samples.of(Texts())
        splits: dict[str, Samples] = {}
        if data.path or not is_pretrained(settings.teacher.model):
            check_declarations(data, policy, labeled=isinstance(setup.scenario, Scenario))
            file = PrivateFile.find(folder, "data.path", data.path)
            splits = self._read_file(setup, file)
        test = splits.pop("test", None) if data.test in (None, data.path) else None
        if test is None and data.test is not None:
            test = self._read_file(setup, PrivateFile.find(folder, "data.test", data.test))["train"]
        if splits:
            train = splits.pop("train")
            self.notes += (describe_unused(data.path, s, len(rows)) for s, rows in splits.items())
            if test and not self._uses_dp:  # Under DP, no sample may decide on the use of another.
                train, notes = drop_tested(train, test)
                self.notes += notes
            self.private = self._conform(setup, train, data.path, "private")
            check_rows_are_people(file, data, policy)
            size = size or len(self.private)
            if self._uses_dp:
                self.notes += check_dp_boilerplate(file.raw_path, self.private)
        policies.check_policy(policy, size)
        if test is not None:
            self.test = self._conform(setup, test, data.test or data.path, "test")
            self.notes += find_known_people(self.private, self.test)
            count = len(self.test)
            if count < _MIN_TEST_SAMPLES:
                text = f"Metrics over only {count} test samples can reveal individual predictions."
                self.notes.append(Notice(text, code="small_test_set", count=count))

    def link(self, run_dir: Path) -> None:
        """Make both datasets available in a run's directory."""
        self._link_dataset(run_dir / "private.jsonl", self.private)
        self._link_dataset(run_dir / "test.jsonl", self.test)

    def earlier_keys(self) -> list[Sequence[str]]:
        """Return the keys that the training samples had before their table gained columns."""
        return earlier_keys(self._state, self._table) if self._table else []

    def _read_file(self, setup: ClientSetup[AnyScenario], file: PrivateFile) -> dict[str, Samples]:
        """Return a file's splits, which are "train" alone unless a column says otherwise."""
        samples, notes, row_numbers = setup.read_private(file)
        rows, notices = assign_rows(samples.columns, file.raw_path)
        self.notes += (*notes, *notices)
        columns = {**without_split_columns(samples.columns), "row": row_numbers}
        samples = replace(samples, columns=columns)
        return {split: samples.select(own) for split, own in rows.items()} or {"train": samples}

    def _conform(
        self, setup: ClientSetup[AnyScenario], samples: Samples, origin: str, name: str
    ) -> Samples:
        samples = self._current_cohort(samples, origin, is_test=name == "test")
        row_numbers = list(map(int, samples.columns.get("row", ())))
        samples = samples.with_columns(row=None)
        # Privacy budgets recognize samples by these keys, so a job's schema must not affect them.
        self._keys[name] = samples.inputs.content_keys()
        if name == "private" and isinstance(samples.inputs, TableRows):
            self._table = samples.inputs
        if not isinstance(setup.scenario, Scenario):  # Raw and preprocessed documents can mix.
            return samples
        inputs = samples.inputs
        public = setup.public.transfer
        if isinstance(inputs, TableRows):
            inputs = respell_columns(inputs, InputSpec.of(public).columns)
        if isinstance(inputs, TableRows) and self._schema:
            if not (self._uses_dp or self._settings.data.schema_):
                check_categories(inputs, self._schema)
            repair = self._settings.data.repairs_cells
            inputs, notes = validate_rows(
                inputs,
                self._schema,
                origin,
                uses_dp=self._uses_dp,
                repair=repair,
                is_test=name == "test",
                row_numbers=row_numbers,
            )
            self.notes += notes
        return replace(samples, inputs=InputSpec.of(public).conform(inputs, origin))

    def _current_cohort(self, samples: Samples, origin: str, *, is_test: bool) -> Samples:
        """Leave out the people whose privacy budget is an earlier one."""
        budget = open_budget(self._state, "")
        budget.check_group_column(self._settings.data.group_column)
        rows = budget.cohort_rows(samples.group)
        count = len(samples.group) - len(rows)
        if not count:
            return samples
        if not (rows or is_test):
            message = "Everyone in $value belongs to an earlier privacy budget."
            hint = "Add other people, and run `fedkd deploy refresh DIR`."
            code = "samples_in_earlier_budget"
            raise DataError(message, key="data.path", value=origin, code=code, hint=hint)
        text = f"{origin}: {count:,} samples of people in an earlier budget are left out."
        self.notes.append(Notice(text, code="known_people", count=count))
        return samples.select(rows)

    def _link_dataset(self, link: Path, dataset: Samples) -> None:
        """Point ``link`` to the client's single copy of a private dataset."""
        keys = self._keys.get(link.stem)
        file = self._state / DATA_DIR / f"{digest([dataset, keys])}.jsonl"
        if not file.is_file():
            dataset.write(file, keys)
        if dataset:
            write_json(file.with_suffix(COLUMN_SUFFIX), self._settings.data.group_column)
        for part in file.parent.glob(f"{file.stem}.*"):
            link.with_suffix(part.suffix).unlink(missing_ok=True)
            link.with_suffix(part.suffix).symlink_to(os.path.relpath(part, link.parent))
