"""The configuration and files of a simulated client."""

import shutil
from dataclasses import asdict
from pathlib import Path

from fedkd._utils.files import read_json, write_json
from fedkd.algorithms.consensus import ConsensusRounds
from fedkd.algorithms.one_shot import OneShot
from fedkd.federation.client_config import ClientConfig
from fedkd.federation.facts import TeacherRequests
from fedkd.losses.subclass.assignment import SubclassConfig
from fedkd.models.spec import ModelSpec

HONEST = ClientConfig("a", 0, ("x", "y", "z"), ModelSpec(), "float16", "mean", 1, "public")


def remove_teacher(client_dir: Path) -> None:
    """Delete a client's saved teacher to force retraining."""
    shutil.rmtree(client_dir / "teacher")
    (client_dir / "teacher.json").unlink()


def set_algorithm(client_dir: Path, **rounds: object) -> None:
    """Schedule all steps of independent teachers, once or in such consensus rounds."""
    values = read_json(client_dir / "client.json")
    follow_ups = (("subclasses", SubclassConfig()),)
    teachers = TeacherRequests(
        values["num_bias_inputs"], follow_ups, predicts_test=True, evaluates=True
    )
    algorithm = ConsensusRounds(**rounds) if rounds else OneShot()
    values["algorithm"]["settings"] = algorithm.model_dump(mode="json")
    values["algorithm"]["facts"]["teachers"] = asdict(teachers)
    values["rounds"] = asdict(algorithm.teacher_rounds) if rounds else None
    write_json(client_dir / "client.json", values)
