"""Bring the sizes that ``client.toml`` declares up to date, once the operator agrees.

The coordinator sees them without noise, and ε does not cover them, so they never follow the data
by themselves.
"""

import re
from collections.abc import Collection, Mapping
from pathlib import Path

from fedkd._utils.files import write_text
from fedkd.app.deploy.approval.client_check import public_size
from fedkd.app.deploy.approval.data_version import load_settings
from fedkd.app.deploy.approval.sample_keys import SampleKeys, read_samples
from fedkd.errors import DataError
from fedkd.federation.client_settings import ClientSettings
from fedkd.federation.deployment_settings import CLIENT_FILE, STATE_DIR
from fedkd.federation.privacy.budget import open_budget


def rounded_sizes(
    settings: ClientSettings, samples: SampleKeys, left_out: Collection[int]
) -> dict[str, int]:
    """Return the present value of each declared size, rounded since it is public."""
    rows = set(range(samples.num_train)).difference(left_out)
    people = {samples.groups[row] for row in rows} if samples.groups else rows
    counts = {"num_samples": len(rows), "num_people": len(people)}
    declared = settings.data.model_dump()
    return {key: public_size(n) for key, n in counts.items() if n and declared[key]}


def outdated_sizes(folder: Path) -> dict[str, tuple[int, int]]:
    """Return the declared and the rounded present value of each size for which they differ."""
    settings = load_settings(folder)
    if not (settings.data.num_samples or settings.data.num_people):
        return {}
    try:
        samples = read_samples(folder, settings)
    except DataError:  # The operator may have erased the data. `fedkd check` reports other causes.
        return {}
    left_out = set(range(len(samples.groups)))
    if left_out:
        left_out -= set(open_budget(folder / STATE_DIR, "").cohort_rows(samples.groups))
    sizes = rounded_sizes(settings, samples, left_out)
    pairs = {key: (getattr(settings.data, key), size) for key, size in sizes.items()}
    return {key: (old, new) for key, (old, new) in pairs.items() if public_size(old) != new}


def declare_sizes(folder: Path, sizes: Mapping[str, int]) -> None:
    """Replace declared sizes in place, which keeps the operator's comments."""
    file = folder / CLIENT_FILE
    for key, size in sizes.items():
        text = file.read_text(encoding="utf-8")
        write_text(file, re.sub(rf"""\b({key}["']?\s*=\s*)[\d_]+""", rf"\g<1>{size}", text))
