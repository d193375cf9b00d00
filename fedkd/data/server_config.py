"""The ``[server]`` table: labeled data on the server."""

from pydantic import Field

from fedkd.config import BaseConfig, PositiveInt

SERVER = "server"  # name of the server teacher in lists of clients
SERVER_MODEL = "server-model"  # name of the server model among the baselines
GENERATOR_BASELINE = "generator-classifier"  # the classifier from the clients' statistics
SERVER_LABELS_BASELINE = "student-server-labels"


class ServerConfig(BaseConfig):
    """Settings for the server's own labeled data and the classifier that it trains on them.

    In anchored rounds and private votes, the data count as one more site. Otherwise, as in the KNOT
    paper, this model initializes the student and acts as an additional teacher.
    """

    from_: str = Field("train", alias="from", description="Dataset split for the server's data.")
    source: str | None = Field(
        None,
        description="Separate dataset whose training split supplies the server's labeled data. In "
        "a deployment, only the server needs this file. "
        "Under DP, its rows vote without noise, and change neither the clients' noise nor their "
        "cost.",
    )
    domain: str | None = Field(None, description="Restrict the server's data to this domain.")
    max_samples: PositiveInt | None = Field(
        None, description="Maximum number of labeled samples on the server. Unlimited by default."
    )
    model_path: str | None = Field(
        None,
        description="Directory of a saved student to use as the server's pretrained model. Unless "
        "another key selects samples to validate on, the server has none, and the model counts as "
        "a teacher of the clients' mean size.",
    )
    use_as_teacher: bool = Field(True, description="Add the server-trained model as a teacher.")
    warm_start: bool | None = Field(
        None,
        description="Initialize students from the model trained on server data. If unset, it is "
        "on without anchored rounds or votes. `true` rules those out.",
    )
    pretrain_teachers: bool = Field(
        False,
        description="Send the server's training set to the clients, which pretrain their teachers "
        "on it before training on private data, as in FedMD.",
    )
    calibrate: bool | None = Field(
        None,
        description="Fit the students' temperature and intercepts on the server's validation set. "
        "If unset, it is on without anchored rounds or votes. `true` rules those out.",
    )

    @property
    def has_samples(self) -> bool:
        """Whether the server has labeled samples. A saved model needs none, so it takes none."""
        selects_samples = self.source or self.domain or self.max_samples or self.from_ != "train"
        return bool(self.model_path is None or selects_samples)

    @property
    def starts_students(self) -> bool:
        """Whether the server's model, in a run that has one, initializes the students."""
        return self.warm_start is not False

    @property
    def calibrates_students(self) -> bool:
        """Whether the server's validation set, in a run that has one, calibrates the students."""
        return self.has_samples and self.calibrate is not False
