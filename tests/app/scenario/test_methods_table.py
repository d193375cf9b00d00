"""The documented table of methods and privacy settings agrees with ``fedkd check``."""

import re
from collections.abc import Iterator
from pathlib import Path

import pytest

from fedkd.app.run.task_type import get_task
from fedkd.app.scenario.compatibility import check_conflicts
from fedkd.app.scenario.load import parse_scenario
from fedkd.errors import ScenarioError
from fedkd.methods import LOSSES_OF_ALGORITHMS
from tests.errors import raises

PAGE = Path(__file__).parents[3] / "docs" / "comparing.md"
# For each row, the origin of the transfer set and the [privacy] table.
SETTINGS = {
    "No public data": ("synthetic", {}),
    "Secure aggregation, no DP": ("synthetic", {"secure_aggregation": True}),
    "DP with public data": ("train", {"epsilon": 3}),
    "DP without public data": ("synthetic", {"epsilon": 3}),
}


def read_cells() -> Iterator[tuple[str, str, str]]:
    """Yield the setting, method and text of each cell."""
    section = PAGE.read_text("utf-8").split("## Methods under privacy")[1]
    lines = re.findall(r"^\|(.*)\|$", section.split("\n## ")[0], re.MULTILINE)
    header, _, *rows = ([cell.strip() for cell in line.split("|")] for line in lines)
    assert [row[0] for row in rows] == list(SETTINGS)
    for setting, *cells in rows:
        for methods, cell in zip(header[1:], cells, strict=True):
            for method in methods.lower().split("/"):
                yield setting, method, cell


def check(method: str, origin: str, privacy: dict, **tables) -> None:
    source = "generated:moods"
    transfer = {"from": origin, "max_samples": 200}
    if method == "topics":
        transfer = {} if origin == "synthetic" else transfer
        source = "generated:topics"
        tables["topics"] = {}
    elif "epsilon" in privacy:
        privacy = privacy | {"statistics_only": False}  # Without teachers, any method would pass.
    tables |= {
        "name": "cell",
        "data": {"source": source, "transfer": transfer},
        "clients": {"count": 5},
        "algorithm" if method in LOSSES_OF_ALGORITHMS else "method": [{"name": method}],
        "privacy": privacy,
    }
    scenario = parse_scenario(tables)
    check_conflicts(scenario)
    get_task(scenario).check(scenario)


@pytest.mark.parametrize(("setting", "method", "cell"), list(read_cells()))
def test_cell_agrees_with_the_compatibility_check(setting: str, method: str, cell: str) -> None:
    origin, privacy = SETTINGS[setting]
    assert cell in ("yes", "no", "loss only")
    if cell == "no":
        (key,) = privacy
        with raises(ScenarioError, key=f"privacy.{key}"):
            check(method, origin, privacy)
        return
    check(LOSSES_OF_ALGORITHMS.get(method, method), origin, privacy)
    if cell == "loss only":
        with pytest.raises(ScenarioError):
            check(method, origin, privacy)
    else:
        check(method, origin, privacy)
