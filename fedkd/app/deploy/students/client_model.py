"""Personalize a student that a deployed client has received. Nothing is sent or spent.

The time that this takes depends on the coordinator's weights and on single private records. Only an
operator's command may call it, after that command's last request to the server.
"""

from __future__ import annotations

import logging
from pathlib import Path

from fedkd._utils.files import file_lock, read_json
from fedkd.app.deploy.students.fetch import relink
from fedkd.app.deploy.students.personalize import find_client, job_dir, personalize_client
from fedkd.distillation.personalize import BLEND_FILE
from fedkd.errors import FedkdError
from fedkd.federation.deployment_settings import STATE_DIR
from fedkd.federation.protocol.client_config import CLIENT_CONFIG_FILE

logger = logging.getLogger(__name__)

MODELS_DIR = "models"
MODEL_LINK = "model"


def save_client_model(folder: Path, student: Path) -> None:
    """Store the client's own model in ``models/JOB-SEED``, and point the link ``model`` at it.

    It needs a classification job that the client took part in. A failure may depend on the private
    data, so it is only logged.

    Args:
        folder: The client's directory.
        student: One of its ``students``.
    """
    folder = folder.resolve()
    config_file = job_dir(folder, student) / CLIENT_CONFIG_FILE
    if not config_file.is_file() or not read_json(config_file).get("class_names"):
        return
    target = folder / MODELS_DIR / student.name
    with file_lock(folder / STATE_DIR / "models.lock"):
        try:
            if not (target / BLEND_FILE).is_file():
                model, _ = personalize_client(find_client(folder, None, student), target)
                level = logging.INFO if model.blend.intercept else logging.WARNING
                logger.log(level, "Saved this client's model in %s. %s", target, model.describe())
            relink(folder / MODEL_LINK, target)
        except FedkdError as error:
            logger.warning("The student was not personalized. %s", error)
