"""Trains a script through the Python client, and checks what a notebook's user would see."""

import contextlib
import io
import os
import sys
import warnings
from pathlib import Path

import gradmesh

SCRIPT = """
import gradmesh, torch
model = torch.nn.Linear(2, 1)
optimizer = torch.optim.SGD(model.parameters(), 0.1)
job = gradmesh.attach(model, optimizer)
for epoch in job.epochs(3):
    for step in job.steps(torch.utils.data.DataLoader(torch.ones(8, 2), batch_size=4)):
        for x in step:
            model(x).mean().backward()
        optimizer.step()
        optimizer.zero_grad()
    print(f"epoch\\t{epoch}")
    if epoch == 1:
        try:
            {}["missing"]
        except KeyError as error:
            raise RuntimeError("the script gives up") from error
"""

os.chdir(sys.argv[1])
Path("train.py").write_text(SCRIPT)
with gradmesh.start(1, python=sys.executable, progress=True) as client:
    for keywords in ({"script": "train.ipynb"}, {"script": print}, {"script": os}, {"model": lambda: None}):
        try:
            client.train(**keywords)
        except gradmesh.InvalidParametersError as error:
            assert "gradmesh.spread()" in str(error), error
        else:
            raise AssertionError(f"{keywords} was accepted")

    printed = io.StringIO()
    with contextlib.redirect_stdout(printed), warnings.catch_warnings(record=True) as caught, contextlib.suppress(gradmesh.JobError):
        warnings.simplefilter("always")
        client.train(script="train.py")
        raise AssertionError("the job has not failed")

assert printed.getvalue().startswith("epoch\t0\nepoch\t1\n"), printed.getvalue()
tracebacks = [warning for warning in caught if "File " in str(warning.message)]
assert tracebacks, [str(warning.message) for warning in caught]
for warning in tracebacks:
    text = str(warning.message)
    assert "KeyError: 'missing'" in text and '\n  File "' in text and text.endswith("\nRuntimeError: the script gives up"), text
    assert warning.filename == __file__, warning.filename

# The node keeps the variables of its start, while plain Python would see today's.
Path("rate.py").write_text(f"import os\n{SCRIPT.partition('    print')[0]}print('rate', os.environ.get('LR'))\n")
os.environ["LR"] = "old"
with gradmesh.start(1, python=sys.executable, progress=True) as client:
    os.environ.update({"LR": "new", "UNREAD": "1", "LONG": "\u00e4" * 50_000, "NODE_OPTIONS": "--no-such-option"})
    with contextlib.redirect_stdout(printed := io.StringIO()):
        client.train(script="rate.py")
    assert "rate new\n" in printed.getvalue(), printed.getvalue()
