"""Uses the installed package as a user would. python.test.ts runs this file in an empty folder."""

import contextlib
import io
import os
import socket
import unittest
from pathlib import Path
from unittest import mock

import numpy as np
import pandas as pd

import gradmesh

MODEL = "mlp?hidden=16"
DIGITS = "digits?train=200&test=50"
RANDOM = np.random.default_rng(1)
X = RANDOM.normal(size=(240, 4)).astype(np.float32)
Y = np.where(X[:, 0] > 0, "right", "left")


class ClientTest(unittest.TestCase):
    @classmethod
    def setUpClass(cls):
        cls.mesh = cls.enterClassContext(gradmesh.start(1))

    def test_a_table_is_trained_tested_and_predicted(self):
        table = pd.DataFrame(X, columns=list("abcd"), index=np.arange(240)[::-1] * 7)
        labels = pd.Series(Y)
        train, test = (table[:200], labels[:200]), (table[200:], labels[200:])
        shown = io.StringIO()
        with contextlib.redirect_stderr(shown), mock.patch.object(self.mesh, "progress", True):
            run = self.mesh.train(MODEL, train, test_data=test, epochs=np.int64(5), lr=0.1, log_every=5, out=Path("table"))
        self.assertIn("100% done", shown.getvalue())
        self.assertEqual(run.out, str(Path("table").resolve()))
        self.assertGreater(run.accuracy, 0.85)

        metrics = self.mesh.metrics(run)
        self.assertEqual(metrics["step"].iloc[-1], run.step)
        pd.testing.assert_frame_equal(gradmesh.read_metrics(run.out), metrics, check_like=True)
        self.assertEqual(self.mesh.metrics(run, "test")["accuracy"].iloc[-1], run.accuracy)

        report = self.mesh.test(run)
        self.assertAlmostEqual(report.accuracy, run.accuracy)
        self.assertEqual(report.confusion.sum(), 40)
        self.assertEqual(list(report.classes.index), ["left", "right"])

        predicted = self.mesh.predict(run, test[0])
        self.assertEqual(list(predicted.index), list(test[0].index))
        self.assertAlmostEqual((predicted["prediction"] == Y[200:]).mean(), run.accuracy)
        with mock.patch("gradmesh._data.find_spec", return_value=None):
            without_pyarrow = self.mesh.predict(run, test[0])
        self.assertEqual(without_pyarrow["scores"].iloc[0].dtype, np.float32)
        np.testing.assert_allclose(np.stack(without_pyarrow["scores"]), np.stack(predicted["scores"]), atol=1e-6)
        written = self.mesh.predict(run.job, test[0], out="scores.npy")
        np.testing.assert_array_equal(np.load(written), np.stack(predicted["scores"]))

    def test_a_submitted_job_is_stopped_through_a_second_client(self):
        job = self.mesh.submit(MODEL, (X, Y), epochs=1_000_000, log_every=100)
        with gradmesh.connect(self.mesh.dashboard) as other:
            next(event for event in other.events(job, live=True) if event["type"] == "metrics")
            self.assertRaises(TimeoutError, other.wait, job, timeout=0)
            other.stop(job)
            self.assertEqual(other.wait(job, timeout=120).state, "stopped")
            self.assertIn(job, [status.job for status in other.jobs()])
        self.mesh.fetch(job, "fetched")
        self.assertGreater(len(gradmesh.read_metrics("fetched")), 0)

    def test_an_interrupt_stops_the_job_with_a_checkpoint(self):
        jobs = []

        def interrupt(event):
            if event["type"] == "metrics":
                jobs.append(event["job"])
                raise KeyboardInterrupt

        with self.assertRaises(KeyboardInterrupt):
            self.mesh.train(MODEL, DIGITS, epochs=1_000_000, checkpoint_every=10**9, on_event=interrupt, out="interrupted")
        self.assertEqual(self.mesh.job(jobs[0]).state, "stopped")
        self.assertTrue(list(Path("interrupted").glob("checkpoints/*/manifest.json")))

    def test_errors_have_a_type_and_the_message_of_the_server(self):
        self.assertRaisesRegex(gradmesh.InvalidParametersError, "epocs", self.mesh.train, MODEL, DIGITS, epocs=1)
        self.assertRaisesRegex(gradmesh.NotFoundError, "absent", self.mesh.job, "absent")
        self.assertRaises(gradmesh.AuthenticationError, gradmesh.connect, self.mesh.dashboard, "the-wrong-token-for-it")
        with self.assertRaisesRegex(gradmesh.JobError, "failed") as raised:
            self.mesh.train(MODEL, (X, X[:, 0] * 1e6), loss="mse", lr=1e6, epochs=50)
        self.assertEqual(self.mesh.job(raised.exception.job).state, "failed")

    def test_bad_data_is_refused_before_it_is_sent(self):
        cases = [((X, Y[:5]), "x has 240, y has 5"), (X[:0], "no samples"), ((X[:2], ["a", None]), "missing"), (3, "one row per sample")]
        for data, message in cases:
            self.assertRaisesRegex(gradmesh.InvalidParametersError, message, self.mesh.train, MODEL, data)

    def test_a_missing_server_or_command_is_reported(self):
        with socket.socket() as unused:
            unused.bind(("127.0.0.1", 0))
            self.assertRaises(gradmesh.UnreachableError, gradmesh.connect, f"http://127.0.0.1:{unused.getsockname()[1]}", "token")
        with mock.patch.dict(os.environ, GRADMESH_COMMAND="./absent"):
            self.assertRaisesRegex(gradmesh.NotFoundError, "wheel or its npm package", gradmesh.start)
        self.assertRaisesRegex(gradmesh.InvalidParametersError, "--trainers", gradmesh.start, 0)

    @classmethod
    def tearDownClass(cls):
        cls.mesh.close()
        unittest.TestCase().assertRaises(gradmesh.UnreachableError, cls.mesh.jobs)


unittest.main()
