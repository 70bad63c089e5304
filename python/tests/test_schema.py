"""TypeScript and Python have the same declarations of their messages."""

import typing

import schema

from gradmesh_engine.model_file.sharded import ShardedTraining
from gradmesh_engine.node.replies import Replies


def test_the_generated_file_is_current():
    assert schema.TARGET.read_text("utf-8") == schema.current(), "run: npm run schema"


def test_a_request_becomes_an_interface():
    source = """
class SumRows(Request):
    # The first and the end.
    row_ranges: list[tuple[int, int]]
    place: Literal["host", "device"] | None = None
"""
    expected = """

export interface SumRows extends Request {
  /** The first and the end. */
  rowRanges: Array<[number, number]>
  place?: 'host' | 'device'
}

export interface Requests {
  sumRows: SumRows
}
"""
    assert schema.translate([source]) == schema.HEADER + expected


def test_each_method_that_is_found_by_the_name_of_its_request_returns_the_declared_reply():
    replies = typing.get_type_hints(Replies)
    only_for_scripts = {"describe", "locate", "redeliver", "seek", "settle", "connect"}
    for name in replies.keys() - only_for_scripts - {"open", "predict", "arguments", "openRule", "applyRule"}:
        assert typing.get_type_hints(getattr(ShardedTraining, name))["return"] == replies[name], name
