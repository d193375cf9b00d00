"""The file that tells a simulated client how to misbehave. Only ``clients.simulation`` reads it."""

from pathlib import Path

from pydantic import BaseModel

from fedkd._utils.files import read_json, write_json
from fedkd.federation.adversaries import AttackConfig
from fedkd.federation.faults import FaultsConfig

MISBEHAVIOR_FILE = "misbehavior.json"


class Misbehavior(BaseModel):
    """One client's part of the scenario's ``[faults]`` and ``[[adversary]]`` tables.

    Attributes:
        faults: Faults to inject into its replies.
        attack: Its poisoning attack, if any.
        ground_cost: Cost between classes, shape (num_classes, num_classes), if the attack uses it.
    """

    faults: FaultsConfig = FaultsConfig()
    attack: AttackConfig | None = None
    ground_cost: tuple[tuple[float, ...], ...] = ()

    def write(self, folder: Path) -> None:
        """Write the settings to the client's directory."""
        write_json(folder / MISBEHAVIOR_FILE, self.model_dump(mode="json"))


def read_misbehavior(folder: Path) -> Misbehavior | None:
    """Read the settings in a client's directory, or return None if it is honest and reliable."""
    file = folder / MISBEHAVIOR_FILE
    return Misbehavior.model_validate(read_json(file)) if file.is_file() else None
