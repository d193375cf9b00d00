"""An array's header cannot make its receiver allocate more than the message holds."""

import io
import tracemalloc

import numpy as np
import pytest
from flwr.app import Array, ArrayRecord, ConfigRecord, RecordDict

from fedkd.errors import ReleaseError
from fedkd.federation.protocol.messages import check_reply
from fedkd.federation.protocol.release import ARRAYS, METADATA
from tests.errors import raises


@pytest.mark.parametrize(
    ("dtype", "shape"), [("<f8", (10**8,)), ("|S100000000", (1,)), ("<f8", (-(10**4), -(10**4)))]
)
def test_oversized_header_is_refused_before_any_allocation(dtype, shape):
    stream = io.BytesIO()
    header = {"descr": dtype, "fortran_order": False, "shape": shape}
    np.lib.format.write_array_header_1_0(stream, header)
    array = Array("float64", (2, 2), "numpy.ndarray", stream.getvalue())
    content = RecordDict({ARRAYS: ArrayRecord({"probs": array}), METADATA: ConfigRecord()})
    tracemalloc.start()
    try:
        with raises(ReleaseError, key="probs"):
            check_reply(content)
        _, peak = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert peak < 10**7
