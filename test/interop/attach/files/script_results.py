"""Trains two scripts through the Python client, and checks that their runs predict what the scripts' own models did."""

import json
import os
import sys

import numpy
import pandas

import gradmesh

folder = sys.argv[1]
os.chdir(os.path.join(os.path.dirname(__file__), "../../fixtures/attach"))
with gradmesh.start(1, python=sys.executable) as client:
    runs = {kind: client.train(script="classifier.py", args=[kind, folder], out=f"{folder}/{kind}") for kind in ("text", "image")}
    assert runs["text"].score == 0.75
    texts = pandas.DataFrame({"review": ["good film", "a bad bad film", "bad", "a good one"], "stars": [5, 1, 2, 4]})
    predicted = client.predict(runs["text"].job, texts)

with open(f"{folder}/text.json") as file:
    expected = numpy.array(json.load(file))
numpy.testing.assert_allclose(numpy.stack(predicted["scores"]), expected, atol=1e-5)
assert list(predicted["prediction"]) == [["negative", "positive"][index] for index in expected.argmax(1)]
