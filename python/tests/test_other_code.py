"""A trainer whose imported code differs is named, and its results count in no validation."""

import json
import sys
import zipfile

import local_job
import pytest
from generated.results import first_difference
from generated.runner import run_in_fork
from local_job import LocalJob, ScriptError, Trainer
from unchanged import hf_cases, lightning_cases
from unchanged.case import IGNORED, slow

RIGHT, WRONG = "def measure(value):\n    return value\n", "def measure(value):\n    return value * 3\n"


def release(version, source, name="labtools", **metadata):
    files = {"RECORD": "labtools/__init__.py,,\n", "INSTALLER": "pip\n"} | metadata
    return {"labtools/__init__.py": source} | {f"{name}-{version}.dist-info/{file}": text for file, text in files.items()}


def checkout(source):
    return {"labtools/__init__.py": "from .metrics import measure\n", "labtools/metrics.py": source}


FROM_GIT = {"direct_url.json": '{"url": "file:///lab", "vcs_info": {"vcs": "git"}}'}


def from_wheel(tag="py3-none-any"):
    return {"direct_url.json": json.dumps({"url": f"file:///labtools-1.0-{tag}.whl", "archive_info": {}})}


DIFFERENT = {
    "labtools has other code, from a wheel": (release("1.0", RIGHT, **from_wheel()), release("1.0", WRONG, **from_wheel())),
    "labtools has other code": ({"labtools.py": RIGHT}, {"labtools.py": WRONG}),
    "labtools.metrics has other code": (checkout(RIGHT), checkout(WRONG)),
    "labtools has other code, from Git": (release("1.0", RIGHT, **FROM_GIT), release("1.0", WRONG, **FROM_GIT)),
    "labtools has other code, zipped": ({"labtools.py": RIGHT}, {"zip": WRONG}),
    "labtools is 1.0 instead of 2.0": (release("2.0", RIGHT), release("1.0", WRONG)),
    "lab-kit is 1.0 instead of 2.0": (release("2.0", RIGHT, "lab_kit"), release("1.0", WRONG, "lab_kit")),
    "labtools is 1.0 instead of a local copy": (checkout(RIGHT), release("1.0", WRONG)),
    "labtools is missing": (checkout(RIGHT), {}),
}
ALIKE = {
    "other line ends": (checkout(RIGHT), checkout(RIGHT.replace("\n", "\r\n"))),
    "a module that is not imported": (checkout(RIGHT) | {"labtools/plots.py": "1"}, checkout(RIGHT) | {"labtools/plots.py": "2"}),
    "another build": (release("2.0+cpu", RIGHT), release("2.0+cu128", RIGHT + "# CUDA\n")),
    "a wheel and its release": (release("1.0", RIGHT, **from_wheel()), release("1.0", RIGHT)),
    "wheels for two Pythons": (release("1.0", RIGHT, **from_wheel()), release("1.0", RIGHT + "#", **from_wheel("py310-none-any"))),
    "conda and pip": (release("2.0", RIGHT), release("2.0", RIGHT, INSTALLER="conda", **FROM_GIT)),
    "a module of the main trainer": (checkout(RIGHT) | {"plots.py": ""}, checkout(RIGHT)),
}
IMPORT = "try:\n    from labtools import measure\nexcept ImportError:\n    measure = lambda value: -1\n"
LATE_IMPORT = "def measure(value):\n    import labtools\n    return labtools.measure(value)\n"
RARE_IMPORT = "def measure(value):\n    return __import__('labtools').measure(value) if value == 1 else value\n"
LOOP = """
import json, os, torch, gradmesh
model = torch.nn.Linear(1, 1)
optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
job = gradmesh.attach(model, optimizer)
loader = torch.utils.data.DataLoader(torch.ones(6, 1), 6)
for epoch in job.epochs(3):
    for step in job.steps(loader):
        for x in step:
            model(x).mean().backward()
        optimizer.step()
        optimizer.zero_grad()
    if job.is_main and os.path.exists(os.environ["MACHINE"] + "/plots.py"):
        import plots
    results = job.evaluate(lambda value: (measure(value), int(os.environ["MACHINE"][-1])), range(6))
    with open(os.environ["MACHINE"] + "/results", "a") as file:
        print(json.dumps(list(zip(*results))), file=file)
"""


@pytest.fixture
def machines(tmp_path, monkeypatch):
    """Returns a function that gives each trainer, in the order of their starts, a folder of files on its path."""

    def create(*contents):
        folders = [tmp_path / f"machine{number}" for number in range(len(contents))]
        for folder, files in zip(folders, contents, strict=True):
            folder.mkdir()
            for name, text in files.items():
                (folder / name).parent.mkdir(exist_ok=True)
                (folder / name).write_bytes(text.encode())
            if "zip" in files:
                with zipfile.ZipFile(folder / "zip", "w") as archive:
                    archive.writestr("labtools.py", files["zip"])
        remaining, fork, next_sender = iter(folders), Trainer._fork, local_job._next_sender

        def fork_on_machine(trainer, received):
            trainer.machine = getattr(trainer, "machine", None) or next(remaining)
            with monkeypatch.context() as patch:
                patch.setenv("MACHINE", str(trainer.machine))
                patch.setattr(sys, "path", [*sys.path, str(trainer.machine), str(trainer.machine / "zip")])
                fork(trainer, received)

        def original_first(trainers):
            """On a mesh, the others wait for the original's start."""
            starting = [trainer for trainer in trainers if trainer.replica[0].machine == folders[0] and not hasattr(trainer, "description")]
            return next_sender(starting or trainers)

        monkeypatch.setattr(Trainer, "_fork", fork_on_machine)
        monkeypatch.setattr(local_job, "_next_sender", original_first)
        return folders

    return create


def differences_in(job):
    return [text for method, text in job.notices if method == "otherCode"]


def check_results(folders, computed_on):
    """Every trainer must have got plain Python's values in each validation."""
    for folder in folders:
        validations = [json.loads(line) for line in (folder / "results").read_text().splitlines()]
        assert [(values, set(machines)) for values, machines in validations] == [([*range(6)], computed_on)] * 3


@pytest.mark.parametrize("kind", DIFFERENT)
def test_the_trainers_with_the_main_ones_code_divide_a_validation(kind, machines):
    right, wrong = DIFFERENT[kind]
    folders = machines(right, wrong, right)
    with LocalJob(IMPORT + LOOP, 3) as job:
        assert differences_in(job) == [kind.partition(",")[0]]
        job.finish()
    check_results(folders, {0, 2})


@pytest.mark.parametrize("kind", ALIKE)
def test_a_harmless_difference_leaves_no_trainer_out(kind, machines):
    folders = machines(*ALIKE[kind])
    with LocalJob(IMPORT + LOOP, 2) as job:
        job.finish()
        assert differences_in(job) + job.warnings == []
    check_results(folders, {0, 1})


@pytest.mark.parametrize("lines", [LATE_IMPORT, RARE_IMPORT], ids=["every batch", "one batch"])
def test_code_that_a_batch_imports_is_compared_too(lines, machines):
    folders = machines(*map(checkout, [RIGHT, WRONG, RIGHT]))
    with LocalJob(lines + LOOP, 3) as job:
        job.finish()
        assert differences_in(job) == ["labtools.metrics has other code"]
    check_results(folders, {0, 2})


def test_a_majority_of_joiners_does_not_outvote_the_main_trainer(machines):
    folders = machines(*map(checkout, [RIGHT, WRONG, WRONG]))
    with LocalJob(LATE_IMPORT + LOOP) as job:
        job.run(1).join()
        job.run(1).join()
        job.finish()
    check_results(folders[:1], {0})


def test_an_iterator_is_read_only_once(machines):
    folders = machines(checkout(RIGHT), checkout(WRONG))
    with LocalJob(IMPORT + LOOP.replace("range(6)", "iter(range(6))"), 2) as job:
        job.finish()
    check_results(folders, {0})


@pytest.mark.parametrize(("part", "lines"), [(0, IMPORT), (1, IMPORT), (1, LATE_IMPORT)], ids=["first", "second", "second, late"])
def test_a_sharded_replica_is_left_out_if_any_part_differs(part, lines, machines):
    folders = machines(*(checkout(WRONG if number == 2 + part else RIGHT) for number in range(4)))
    with LocalJob(lines + LOOP, 2, split={"split": "shard", "count": 2}) as job:
        job.finish()
    check_results([folders[0], *folders[2:]], {0})


def test_a_later_part_of_a_replica_may_import_more_than_the_first(machines):
    # So many fingerprints do not fit into the first sum of a gather.
    modules = {f"labtools/m{number}.py": str(number) for number in range(200)}
    source = RIGHT + "from . import " + ", ".join(f"m{number}" for number in range(200))
    usual = checkout(source) | modules
    folders = machines(usual, checkout(source + ", extra") | modules | {"labtools/extra.py": ""}, usual, usual)
    with LocalJob(LATE_IMPORT + LOOP, 2, split={"split": "shard", "count": 2}) as job:
        job.finish()
    for folder, computed_on in zip(folders, [{0, 2}, {1, 2}, {0, 2}, {0, 3}], strict=True):
        check_results([folder], computed_on)


@pytest.mark.parametrize("is_main_lost", [True, False], ids=["the main trainer is lost", "the trainers cannot compare"])
def test_the_job_warns_if_other_code_counts(is_main_lost, machines):
    machines(checkout(RIGHT), checkout(WRONG))
    with LocalJob(IMPORT + LOOP, 2, acceptDifferences=True) as job:
        job.compares_code = is_main_lost
        if is_main_lost:
            job.run(1).kill(0)
        job.finish()
        [warning] = job.warnings
    assert warning.startswith("labtools.metrics has other code")


def test_a_script_that_fails_at_its_start_names_the_package_first(machines):
    machines(release("2.0", RIGHT), release("1.0", ""))
    with LocalJob("from labtools import measure\n" + LOOP) as job:
        with pytest.raises(ScriptError, match="ImportError"):
            job.join()
        assert differences_in(job) == ["labtools is 1.0 instead of 2.0"]


LIGHTNING = """
Module.val_dataloader = lambda self: DataLoader(dataset, 4)
Module.validation_step = lambda self, batch, index: self.log("error", measure(self.loss(batch)))
trainer = train(Module(), max_epochs=2, limit_train_batches=2, num_sanity_val_steps=0, enable_checkpointing=False)
torch.save(trainer.callback_metrics["error"], "validated.pt")
"""
TRAINER = """
class Mine(Trainer):
    def prediction_step(self, *args, **kwargs):
        loss, *others = super().prediction_step(*args, **kwargs)
        return measure(loss), *others
train(Mine, classes, max_steps=4, eval_strategy="steps", eval_steps=2, per_device_eval_batch_size=2, save_strategy="no")
"""
FRAMEWORKS = {"pytorch_lightning": (lightning_cases, LIGHTNING), "transformers": (hf_cases, TRAINER)}


@pytest.mark.parametrize("lines", [pytest.param(IMPORT, marks=slow), LATE_IMPORT], ids=["early", "late"])
@pytest.mark.parametrize("framework", FRAMEWORKS)
def test_a_framework_reports_the_stock_validation(framework, lines, machines, tmp_path):
    pytest.importorskip(framework)
    # Each fork would otherwise import it again.
    pytest.importorskip("unchanged.hf_program" if framework == "transformers" else "gradmesh.lightning")
    cases, program = FRAMEWORKS[framework]
    stock, folder = tmp_path / "stock", tmp_path / "job"
    assert run_in_fork(cases.case(RIGHT + program).script(), stock) is None
    machines(checkout(RIGHT), checkout(WRONG))
    folder.mkdir()
    with LocalJob(cases.case(lines + program).script(), 2, cwd=folder, adapts=True) as job:
        job.run(3)
        assert job.have_equal_states()
        job.finish()
        assert (differences_in(job), job.warnings) == (["labtools.metrics has other code"], [])
    assert first_difference(stock, folder, ignored=rf"{IGNORED}|README") is None
