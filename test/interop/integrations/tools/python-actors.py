"""Uses the actors of python-actors.test.ts through the node of this machine."""

import itertools
import time
import unittest
from datetime import UTC, datetime

import numpy as np

import gradmesh


class Actors(unittest.TestCase):
    @classmethod
    def setUpClass(cls):
        cls.mesh = cls.enterClassContext(gradmesh.connect())

    def test_values_arrive_with_their_types_and_return(self):
        when = datetime(2026, 1, 2, 3, 4, 5, 6000, UTC)
        plain = {"Null": None, "Number": 0.1, "BigInt": -(2**60), "String": "é\ud800", "Set": {1}, "Map": {1: "a"}, "Date": when}
        for name, value in (plain | {"Uint8Array": b"ab", "Object": {"a": [True]}}).items():
            self.assertEqual(self.mesh.call("work/a b", "describe", [value]), [name, value])
        for name, dtype in {"Float32Array": "f4", "Float64Array": ">f8", "BigInt64Array": "i8", "Uint16Array": "u2"}.items():
            found, array = self.mesh.call("work/a", "describe", [np.arange(3).astype(dtype)])
            self.assertEqual((found, array.tolist(), array.dtype.name), (name, [0, 1, 2], np.dtype(dtype).name))
        image = np.arange(24, dtype=np.uint8).reshape(2, 3, 4)
        np.testing.assert_array_equal(self.mesh.call("work/a", "describe", [image])[1], image, strict=True)

    def test_errors_have_their_classes(self):
        with self.assertRaisesRegex(gradmesh.ActorError, "odd"):
            self.mesh.call("work/a", "half", 1)
        with self.assertRaises(gradmesh.DeadlineError):
            self.mesh.call("work/late", "wait", 5000, deadline=0.2)
        with self.assertRaises(gradmesh.NotFoundError):
            list(self.mesh.map("absent", "run", [1]))
        with self.assertRaisesRegex(gradmesh.InvalidParametersError, "concurrency"):
            list(self.mesh.map("work", "half", [1], concurrency=0))

    def test_a_map_keeps_the_order_and_names_the_input_that_fails(self):
        progress = []
        self.assertEqual(list(self.mesh.map("work", "half", range(0, 1000, 2), on_progress=progress.append)), list(range(500)))
        self.assertEqual(progress[-1], gradmesh.MapProgress(500, 0, 0, 500))
        self.assertEqual(list(self.mesh.map("work", "half", [])), [])
        results = []
        with self.assertRaises(gradmesh.ActorError) as caught:
            results.extend(self.mesh.map("work", "half", [2, 4, 5, 6]))
        self.assertEqual((results, caught.exception.index), ([1, 2], 2))
        outcomes = self.mesh.map("work", "half", [2, 3], settled=True)
        self.assertEqual([(o.index, o.value, o.error and o.error.name) for o in outcomes], [(0, 1, None), (1, None, "ActorError")])

    def test_the_error_of_the_inputs_follows_the_earlier_results(self):
        results = []
        with self.assertRaises(ZeroDivisionError):
            results.extend(self.mesh.map("work", "half", (8 // n for n in (1, 2, 0))))
        self.assertEqual(results, [4, 2])

    def test_large_inputs_travel(self):
        arrays = [np.full(3_000_000, i, np.float32) for i in range(4)]
        for sent, (_, received) in zip(arrays, self.mesh.map("work", "describe", ([array] for array in arrays)), strict=True):
            np.testing.assert_array_equal(received, sent)

    def test_a_break_aborts_the_handlers_of_an_endless_map(self):
        for _ in self.mesh.map("work", "wait", itertools.chain([1500], itertools.repeat(3_600_000))):
            break
        for _ in range(300):
            if self.mesh.call("count/aborted", "add", 0) > 0:
                return
            time.sleep(0.1)
        self.fail("no handler was aborted")

    def test_tasks_are_listed_cancelled_and_started_again(self):
        tasks = self.mesh.tasks
        self.assertEqual(tasks.result(tasks.start("work/t", "describe", [np.ones(1, np.int32)], id="a/1"))[0], "Int32Array")
        with self.assertRaises(gradmesh.DeadlineError):
            tasks.result(tasks.start("work/u", "wait", 500, id="b", deadline=0.05))
        tasks.cancel(tasks.start("work/v", "wait", 3_600_000, id="c"))
        listed = [(task.id, task.address, task.status, task.error and task.error.name) for task in tasks.list()]
        self.assertEqual(
            listed,
            [("a/1", "work/t", "done", None), ("b", "work/u", "failed", "DeadlineError"), ("c", "work/v", "cancelled", "AbortedError")],
        )
        tasks.retry("b", deadline=60)
        self.assertEqual((tasks.result("b", deadline=60), tasks.status("b")), (500, "done"))


unittest.main()
