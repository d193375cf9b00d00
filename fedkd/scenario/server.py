"""The scenario's ``[server]`` table: labeled rows that the server holds itself."""

from __future__ import annotations

from pydantic import Field

from fedkd.scenario.base import BaseConfig, Fraction, PositiveInt

SERVER = "server"  # what its teacher is called among the clients'
SERVER_MODEL, SERVER_LABELS_BASELINE = (
    "server-model",
    "student-server-labels",
)  # its models among the references


class ServerConfig(BaseConfig):
    """Labeled rows of the server's own, and the global model that is trained on them.

    In KNOT's published set-up that model starts the student and teaches beside the clients.
    """

    from_: str = Field(
        "train", alias="from", description="split of data.source to draw labeled rows from"
    )
    source: str | None = Field(
        None,
        description="another source, whose training split is used instead of `from`; on real "
        "machines a file of the server's alone",
    )
    domain: str | None = Field(None, description="take rows of this domain alone")
    max_samples: PositiveInt | None = Field(
        None, description="number of rows at most; all of them when absent"
    )
    validation_fraction: Fraction = Field(
        0.25, description="share of them that the global model never learns: it judges students"
    )
    model_path: str | None = Field(
        None, description="folder of a saved student that is the global model, trained before"
    )
    use_as_teacher: bool = Field(True, description="the global model teaches beside the clients")
    warm_start: bool = Field(
        True, description="initialize students from the server model instead of from scratch"
    )
    pretrain_teachers: bool = Field(
        False,
        description="the rows that train the global model go down to the clients, whose teachers "
        "learn them before their private rows (as FedMD)",
    )
    # Enters the hash with every [server], whose students it changes; others keep their folders.
    calibrate: bool = Field(
        True,
        description="labels held out say how sure students may be: one temperature makes their "
        "probabilities as high as they are right; the likeliest label stays the same",
    )
    select_on_validation: bool = Field(
        False,
        description="labels held out decide when training stops and which settings are taken, "
        "instead of the teachers' consensus",
    )
