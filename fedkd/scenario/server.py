"""The scenario's ``[server]`` table: labelled rows that the server holds itself."""

from __future__ import annotations

from typing import Literal

from pydantic import Field

from fedkd.scenario.base import Count, Fraction, Frozen

SERVER = "server"  # what its teacher is called among the parties'
GLOBAL, SERVER_LABELS = "global", "student-server-labels"  # its models among the references


class ServerData(Frozen):
    """Labelled rows of the server's own, and the global model that is trained on them.

    In KNOT's published set-up that model starts the student and teaches beside the parties.
    """

    from_: str = Field(
        "train", alias="from", description="split of data.source to draw labelled rows from"
    )
    source: str | None = Field(
        None,
        description="another source, whose training split is used instead of `from`; on real "
        "machines a file of the server's alone",
    )
    domain: str | None = Field(None, description="take rows of this domain alone")
    rows: Count | None = Field(None, description="number of rows at most; all of them when absent")
    held_out: Fraction = Field(
        0.25, description="share of them that the global model never learns: it judges students"
    )
    path: str | None = Field(
        None, description="folder of a saved student that is the global model, trained before"
    )
    teacher: bool = Field(True, description="the global model teaches beside the parties")
    start: Literal["scratch", "pretrained"] = Field(
        "pretrained", description="students begin with first weights, or as the global model"
    )
    pretrain_teachers: bool = Field(
        False,
        description="the rows that train the global model go down to the parties, whose teachers "
        "learn them before their private rows (as FedMD)",
    )
    # Enters the hash with every [server], whose students it changes; others keep their folders.
    calibrate: bool = Field(
        True,
        description="labels held out say how sure students may be: one temperature makes their "
        "probabilities as high as they are right; the likeliest label stays the same",
    )
    choose: bool = Field(
        False,
        description="labels held out decide when training stops and which settings are taken, "
        "instead of the teachers' consensus",
    )
