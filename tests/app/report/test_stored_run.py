"""A real run still writes files like those in ``stored/``. If not, see ``stored_run.py``."""

import re
from pathlib import Path

import pytest
from huggingface_hub import ModelCard

from fedkd._utils.files import read_json
from fedkd._utils.json_lines import read_jsonl
from fedkd.results.stored_settings import flatten_keys, read_scenario_values
from tests.app.report.stored_run import STORED, real_run, result_files

READERS = {
    ".json": read_json,
    ".jsonl": read_jsonl,
    ".toml": read_scenario_values,
    ".md": lambda file: ModelCard.load(file).data.to_dict(),
}
# The keys below these are the texts of warnings and the names of the stages that took time.
VARYING = ("warning_codes", "seconds")


def field_names(file: Path) -> set[str]:
    """Return a file's dotted keys. Its values and the lengths of lists can depend on the CPU."""
    keys = (key for key, _ in flatten_keys(READERS[file.suffix](file)))
    stable = (key.partition(".")[0] if key.startswith(VARYING) else key for key in keys)
    return {re.sub(r"\d+", "N", key) for key in stable}


@pytest.mark.slow
def test_real_run_has_the_files_and_fields_of_the_stored_one(tmp_path):
    real = real_run(tmp_path)
    assert result_files(real) == result_files(STORED)
    for file in result_files(real):
        assert field_names(real / file) == field_names(STORED / file), file
