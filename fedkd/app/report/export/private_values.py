"""The private values that a saved student must hold in order to predict."""

from __future__ import annotations

from pathlib import Path

from fedkd._utils.files import read_json_or_none
from fedkd.app.report.results import SeedResult
from fedkd.app.scenario.sharing import PathMask
from fedkd.data.types.spec import InputSpec
from fedkd.errors import ReleaseError
from fedkd.generators import load_generator
from fedkd.models.serialization import METADATA_FILE

_DESCRIPTIONS = {
    "schema": "Its JSON files list ranges, categories and words from private tables.",
    "words": "It was trained on words from private texts, including rare ones. A tokenizer may "
    "list them, and a bag of words has their hashes, against which any word can be tested.",
    "vocabulary": "Its vocabulary lists words from the clients' documents.",
    "path": f"{METADATA_FILE} has the local path of its pretrained encoder.",
}


def find_private_values(result: SeedResult, student: Path) -> dict[str, str]:
    """Return a sentence for each kind of private value in the directory ``student``."""
    spec = InputSpec.load(student)
    metadata = read_json_or_none(student / METADATA_FILE) or {}
    encoder = metadata.get("encoder") or metadata.get("settings", {}).get("name")
    is_table = spec.input_type == "table"
    reads_words = metadata.get("kind") == "bow" or (student / "tokenizer.json").is_file()
    # The preprocessing is fitted on the transfer set.
    has_private_queries = result.num_disclosed > 0
    is_present = {
        "schema": is_table and (spec.schema_origin == "drafted" or has_private_queries),
        "words": reads_words and (has_private_queries or _has_private_generator(result)),
        "vocabulary": result.vocab_size is not None,
        "path": PathMask().apply(encoder) != encoder,
    }
    return {kind: text for kind, text in _DESCRIPTIONS.items() if is_present[kind]}


def _has_private_generator(result: SeedResult) -> bool:
    try:
        return bool(load_generator(result.folder.generator.read_bytes()).kind.file_warning)
    except FileNotFoundError:
        return False
    except ReleaseError:  # such as a plugin's, if `fedkd report` runs without the plugin
        return True
