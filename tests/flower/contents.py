"""Message contents of any size."""

import numpy as np
from flwr.app import Array, ArrayRecord, RecordDict


def random_content(size: int) -> RecordDict:
    values = np.random.default_rng(0).random(size)
    return RecordDict({"arrays": ArrayRecord({"values": Array(values)})})
