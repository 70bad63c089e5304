"""The encoding of the values of actors. The expected bytes are the examples of RFC 8949, appendix A, and the tags of RFC 8746."""

import enum
import math
from collections import Counter
from datetime import UTC, datetime
from decimal import Decimal

import numpy as np
import pytest
import torch

from gradmesh import GradmeshError, InvalidParametersError
from gradmesh._values import Encoded, decode, encode

BOTH_WAYS = [
    (23, "17"),
    (24, "1818"),
    (1000, "1903e8"),
    (1000000000000, "1b000000e8d4a51000"),
    (-1000, "3903e7"),
    (18446744073709551616, "c249010000000000000000"),
    (-18446744073709551617, "c349010000000000000000"),
    (2**53, "c24720000000000000"),
    ({1: [{"a": {2}}], (1, 2): None}, "d90117840181a16161d901028102820102f6"),
    (1.1, "fb3ff199999999999a"),
    (False, "f4"),
    (None, "f6"),
    (b"\x01\x02\x03\x04", "4401020304"),
    ("\u6c34", "63e6b0b4"),
    ([1, [2, 3], [4, 5]], "8301820203820405"),
    ({"a": 1, "b": [2, 3]}, "a26161016162820203"),
]


@pytest.mark.parametrize(("value", "digits"), BOTH_WAYS)
def test_a_value_has_the_bytes_of_the_standard(value, digits):
    assert encode(value).hex() == digits
    assert repr(decode(bytes.fromhex(digits))) == repr(value)


def test_the_forms_that_only_a_node_writes_are_read():
    read = [decode(bytes.fromhex(digits)) for digits in ("f93e00", "fa47c35000", "f97c00", "f7")]
    assert read == [1.5, 100000.0, math.inf, None]
    assert decode(b"\xc0\x742013-03-21T20:04:00Z") == datetime(2013, 3, 21, 20, 4, tzinfo=UTC)


def test_undefined_is_none_at_any_depth():
    assert decode(bytes.fromhex("83a16161f7d9010281f7d9011782f781f7")) == [{"a": None}, {None}, {None: [None]}]


def test_a_subclass_is_written_as_its_base_and_an_encoded_value_as_it_is():
    number, word = enum.IntEnum("Number", "ONE").ONE, enum.Enum("Word", {"A": "a"}, type=str).A
    values = [number, word, np.float64(1.1), np.str_("b"), np.int64(3), Counter("cc"), bytearray(b"d"), Encoded(encode([4]))]
    assert encode(values) == encode([1, "a", 1.1, "b", 3, {"c": 2}, b"d", [4]])


def test_a_models_output_is_sent_without_its_graph_and_a_type_that_numpy_lacks_is_refused():
    assert encode(torch.ones(1, requires_grad=True) * 1).hex() == "d855440000803f"
    with pytest.raises(InvalidParametersError, match=r"cannot take this Tensor .*BFloat16"):
        encode(torch.ones(1, dtype=torch.bfloat16))


def test_an_array_is_little_endian_and_row_major_however_it_is_stored():
    assert encode(np.array([1, 2], ">u2")).hex() == "d8454401000200"
    assert encode(torch.ones(1)).hex() == "d855440000803f"
    transposed = np.arange(6, dtype=np.int8).reshape(2, 3).T
    assert encode(transposed) == encode({"data": np.array([0, 3, 1, 4, 2, 5], np.int8), "shape": [3, 2]})
    assert decode(encode(transposed)).flags.writeable


def test_an_object_that_only_resembles_an_array_stays_a_dict():
    for more in ({"shape": [3]}, {"shape": [2], "name": "a"}, {"shape": [2], "type": "bool"}):
        assert decode(encode({"data": b"ab", **more})) == {"data": b"ab", **more}


def test_other_values_are_refused_by_their_type():
    circular = []
    circular.append(circular)
    arrays = [(np.zeros(2, bool), "bool"), (np.zeros(2, np.float16), "float16")]
    for value, word in [(object(), "object"), (Decimal(1), "Decimal"), ("\udc80", "Unicode"), (circular, "circular"), *arrays]:
        with pytest.raises(InvalidParametersError, match=word):
            encode(value)
    with pytest.raises(GradmeshError, match="premature end"):
        decode(encode("text")[:-1])
