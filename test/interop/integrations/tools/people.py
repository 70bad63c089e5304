"""Uses a mesh from a machine that is no member. The arguments are a node's URL, its fingerprint and another person's job."""

import os
import sys
from pathlib import Path

import numpy as np
import pandas as pd

import gradmesh

url, fingerprint, foreign = sys.argv[1:]
table = pd.DataFrame({"x": np.arange(128) % 7, "y": np.arange(128) % 2, "label": ["even", "odd"] * 64})

with gradmesh.connect(url, os.environ["TOKEN"], fingerprint=fingerprint) as mesh:
    run = mesh.train("mlp?hidden=4", table, test_fraction=0.25, epochs=1, batch=8, out="from-python")
    assert Path(run.model).samefile("from-python/model.onnx")
    assert mesh.job(run).owner == "alice"
    assert mesh.test(run).accuracy == run.accuracy
    assert len(mesh.predict(run, table[["x", "y"]].head(5))) == 5
    try:
        mesh.stop(foreign)
    except gradmesh.AuthenticationError as error:
        print(error)

with gradmesh.connect() as mesh:
    print("the login sees", mesh.job(run).state)
