"""What a script writes is noted in its journal, and its snapshots come when they are due."""

import hashlib
import json
import os
import subprocess
import sys
from pathlib import Path

import pytest

from gradmesh_engine.files import pace as pacing
from gradmesh_engine.files import writes
from gradmesh_engine.files.copies import note_shared
from gradmesh_engine.files.journal import Journal

STARTUP = Path(writes.__file__).parents[1] / "startup"


def journal_of(code, folder, *arguments, project="project"):
    """Runs code as `mesh run` does, and returns its output and the journal's kinds, with paths relative to `folder`."""
    project, journal = folder / project, folder / "job/work/journal"
    project.mkdir(exist_ok=True)
    journal.parent.mkdir(parents=True, exist_ok=True)
    journal.touch()
    variables = {
        "PYTHONPATH": os.pathsep.join([str(STARTUP), str(folder)]),
        "GRADMESH_WRITES": json.dumps({"journal": str(journal), "folders": [str(project)]}),
        "TMPDIR": str(folder / "temporary"),
    }
    (folder / "temporary").mkdir(exist_ok=True)
    output = subprocess.check_output([sys.executable, "-c", code, *arguments], cwd=project, env=os.environ | variables, text=True)
    records = [record.split(" ", 2) for record in journal.read_text().split("\0")[:-1]]
    assert any(kind == "watched" for kind, _, _ in records)
    return output, {f"{kind} {os.path.relpath(path, folder.resolve())}" for kind, _, path in records if kind != "watched"}


def content_of(folder):
    return {str(path.relative_to(folder)): path.read_bytes() for path in folder.rglob("*") if path.is_file()}


def test_the_journal_has_what_python_and_native_code_write_in_the_project_and_elsewhere(tmp_path):
    code = """
import os, pickle, sys, tempfile
tempfile.mkstemp(".pt")
from safetensors.torch import save_file
import safetensors, torch
os.makedirs("out")
torch.save(1, f="out/a.pt")
save_file({}, "b.safetensors")
assert isinstance(safetensors.safe_open("b.safetensors", "pt"), safetensors.safe_open | None)
open("c.txt", "a").close()
open("c.txt").read()
for path in ["../relative", sys.argv[1] + "/named", sys.argv[1] + "-cache", os.devnull]:
    open(path, "w").close()
torch.save(1, sys.argv[1] + "-far.pt")
assert pickle.loads(pickle.dumps(torch.save)) is torch.save
assert torch.distributed.distributed_c10d._get_default_store
"""
    (tmp_path / "results").mkdir()
    _, records = journal_of(code, tmp_path, str(tmp_path / "results"))
    inside = {"rewritten project/out/a.pt", "rewritten project/b.safetensors", "appended project/c.txt"}
    outside = {f"outside {name}" for name in ("relative", "results/named", "results-cache", "results-far.pt")}
    assert records == inside | outside | {"named results/named", "opened project/c.txt"}


def test_writes_through_borrowed_links_give_what_plain_python_gives_and_leave_the_originals(tmp_path):
    code = """
import os, pathlib, shutil, sqlite3
open("replaced", "w").write("new")
open("appended", "a").write("new")
open("changed", "r+").write("n")
os.truncate("cut", 1)
os.system("echo new >> data/test/deep/b")
os.rename("moved", "moved.old")
open("moved.old", "a").write("new")
open("data/train/cache", "w").write("new")
os.remove("data/train/gone")
os.rename("renamed", "other")
assert not os.path.islink("other/a/b")
shutil.rmtree("old/")
shutil.copy("replaced", "models")
os.symlink("indirect", "latest")
open("latest", "w").write("new")
sqlite3.connect("empty").execute("create table a (b)").connection.commit()
print(sorted(map(str, pathlib.Path("data").rglob("*"))))
"""
    names = ["replaced", "appended", "changed", "cut", "moved", "indirect", "empty"]
    names += ["data/train/gone", "data/train/a", "data/test/deep/b", "old/a/b", "models/a", "renamed/a/b"]
    for folder in ("original", "plain"):
        for name in names:
            (tmp_path / folder / name).parent.mkdir(parents=True, exist_ok=True)
            (tmp_path / folder / name).write_text("" if name == "empty" else "old")
    before = content_of(tmp_path / "original")
    (tmp_path / "project").mkdir()
    for original in (tmp_path / "original").iterdir():
        os.symlink(f"/.{original}", tmp_path / "project" / original.name)

    output, _ = journal_of(code, tmp_path)
    assert output == subprocess.check_output([sys.executable, "-c", code], cwd=tmp_path / "plain", text=True)
    assert content_of(tmp_path / "project") == content_of(tmp_path / "plain")
    assert content_of(tmp_path / "original") == before


def test_native_writers_and_resolved_paths_leave_the_originals(tmp_path):
    code = """
import importlib.util, pathlib, torch
torch.save(1, pathlib.Path("resolved.pt").resolve())
assert torch.load("resolved.pt") == 1
# The newest PyTorch has no TorchScript.
if hasattr(torch.jit, "trace"):
    torch.jit.trace(torch.nn.ReLU(), torch.ones(1)).save("traced.pt")
    assert torch.jit.load("traced.pt")(torch.ones(1)) == 1
if importlib.util.find_spec("h5py"):
    import h5py
    h5py.File("model.h5", "w").close()
if importlib.util.find_spec("tokenizers"):
    import tokenizers
    tokenizers.Tokenizer(tokenizers.models.BPE()).save("tokenizer.json")
"""
    original = tmp_path.resolve() / "original"
    project = tmp_path / f"job/work/root{original}"
    project.mkdir(parents=True)
    original.mkdir()
    before = dict.fromkeys(["resolved.pt", "traced.pt", "model.h5", "tokenizer.json"], b"old")
    for name, content in before.items():
        (original / name).write_bytes(content)
        os.symlink(f"/.{original}/{name}", project / name)
    journal_of(code, tmp_path, project=project)
    assert content_of(original) == before


def test_a_script_waits_only_for_the_awaited_file_that_it_opens(tmp_path):
    (tmp_path / "job/work/awaited").mkdir(parents=True)
    awaited = tmp_path / "job/work/awaited" / hashlib.sha256(bytes(tmp_path.resolve() / "project/best.json")).hexdigest()
    awaited.touch()
    code = """
import os, sys, threading
for name in ("best.json", "other.json"):
    open(name, "w").write("old")
print(open("other.json").read())
threading.Timer(0.3, lambda: (open("best.json", "w").write("new"), os.remove(sys.argv[1]))).start()
print(open("best.json").read())
"""
    assert journal_of(code, tmp_path, str(awaited))[0].split() == ["old", "new"]


def run_with_engine(code, folder, *arguments):
    variables = os.environ | {"PYTHONPATH": str(STARTUP.parents[1]), "HF_HOME": str(folder / ".cache"), "HF_HUB_OFFLINE": "1"}
    (folder / "script.py").write_text(code)
    return subprocess.check_output([sys.executable, folder / "script.py", *arguments], cwd=folder, env=variables, text=True)


def test_a_call_has_the_same_name_whichever_folders_exist(tmp_path):
    code = """
import json, os, pathlib, sys
from gradmesh_engine.files.start_up import MadePaths
from gradmesh_engine.files.writes import Writes
made = MadePaths(os.getcwd())
Writes("journal", ["."], [], made).install()
os.makedirs(f"a/b/{sys.argv[1]}")
pathlib.Path("c/d", sys.argv[1]).mkdir(parents=True)
print(json.dumps(made.by_call()))
"""
    first, second = (json.loads(run_with_engine(code, tmp_path, name)) for name in ("one", "two"))
    assert [first[call] + paths for call, paths in second.items()] == [["a/b/one", "a/b/two"], ["c/d/one", "c/d/two"]]


def test_a_script_removes_the_folder_for_which_its_own_name_stands(tmp_path):
    for folder in ("project/first/inner", "job/work"):
        (tmp_path / folder).mkdir(parents=True)
    (tmp_path / "project/own").symlink_to("first")
    (tmp_path / "job/work/journal").write_text(f"aliases 0 {tmp_path.resolve()}/project/own\0")
    assert journal_of("import os, shutil; shutil.rmtree('own'); print(os.listdir())", tmp_path)[0] == "[]\n"


def test_a_script_ends_as_under_python(tmp_path):
    (tmp_path / "train.py").write_text("""
import atexit, concurrent.futures, pickle, subprocess, threading, time
class Model: pass
def save(name):
    time.sleep(0.2)
    print(name, len(pickle.dumps(Model())), flush=True)
threading.Thread(target=lambda: (threading.main_thread().join(), save("thread"))).start()
concurrent.futures.ThreadPoolExecutor().submit(save, "pool")
atexit.register(save, "handler")
""")
    code = """
import os
from gradmesh_engine.compat.interpreter import run_main_file
from gradmesh_engine.script.process.ending import end_script
run_main_file("train.py")
end_script()
os._exit(0)
"""
    assert run_with_engine(code, tmp_path) == subprocess.check_output([sys.executable, "train.py"], cwd=tmp_path, text=True)


def test_the_trainers_of_a_machine_share_their_downloads_and_the_cache_of_datasets(tmp_path):
    pytest.importorskip("datasets")
    code = """
import os, sys
from gradmesh_engine.files.siblings import sharing_new_files
from gradmesh_engine.files.writes import Writes
os.chdir(f"{sys.argv[1]}/root/project")
writes = Writes(f"{sys.argv[1]}/journal", ["."], [])
writes.install()
import datasets
with sharing_new_files(writes.journal):
    if not os.path.exists("data"):
        os.mkdir("data")
        for name in ("rows.csv", "note"):
            open(f"data/{name}", "w").write(f"pid\\n{os.getpid()}\\n")
rows = datasets.Dataset.from_csv("data/rows.csv")
print(rows[0], rows.cache_files)
rows.save_to_disk("saved")
datasets.load_from_disk("saved").map(lambda row: row)
open("data/note", "a").write("own")
"""
    places = [tmp_path.resolve() / f"place-{number}" for number in range(2)]
    for place in places:
        holder = tmp_path / f"job/.work-{place.name}"
        for folder in (holder, place / "root/project"):
            folder.mkdir(parents=True)
        (holder / "place").symlink_to(place)
        place.with_suffix(".holder").symlink_to(holder)
    first, second = (run_with_engine(code, tmp_path, place) for place in places)
    assert first == second
    assert (places[0] / "root/project/data/note").read_text().count("own") == 1
    (cache,) = places[0].glob("root/project/saved/cache-*")
    assert f"cached 0 {cache}" in (places[0] / "journal").read_text()


def test_a_file_at_the_top_of_the_project_hides_no_installed_package(tmp_path):
    (tmp_path / "project/src").mkdir(parents=True)
    for name, code in {"colorsys": "raise ImportError", "own": "", "src/show": "import colorsys, own; print('imported')"}.items():
        (tmp_path / f"project/{name}.py").write_text(code)
    assert journal_of("import subprocess, sys; subprocess.check_call([sys.executable, 'src/show.py'])", tmp_path)[0] == "imported\n"


def test_the_environment_keeps_its_own_sitecustomize(tmp_path):
    (tmp_path / "sitecustomize.py").write_text("VALUE = 3\n")
    output, _ = journal_of("import sitecustomize; print(sitecustomize.VALUE)", tmp_path)
    assert output == "3\n"


def saved_steps(written, steps, step_seconds=0.01, save_seconds=0.2):
    """Returns the steps after which a script waits for a snapshot, given the paths that it writes in each. It appends to `log`."""
    now, saved = [0.0], []
    noted = writes.Writes(os.devnull, [os.curdir], [])
    pace = pacing.Pace(noted, lambda: now[0])

    def save():
        saved.append(step)
        now[0] += save_seconds

    for step in range(steps):
        now[0] += step_seconds
        noted.paths = set(written(step)) - {"log"}
        noted.appended = {"log"} & set(written(step))
        pace.after_step(save)
    return saved


def test_a_new_file_is_saved_at_once_but_not_one_that_every_step_rewrites():
    assert saved_steps(lambda step: ["status.json", *(["best.pt"] if step in (20, 40) else [])], 100) == [0, 20, 40]


def test_a_line_for_each_epoch_is_saved_at_once_and_a_busy_log_does_not_delay_a_checkpoint():
    assert saved_steps(lambda step: ["log"] if step % 30 == 29 else [], 100) == [29, 59, 89]
    assert {500, 510} <= set(saved_steps(lambda step: ["log", *(["best.pt"] if step in (500, 510) else [])], 600))


def test_large_checkpoints_are_always_saved_at_once():
    saved = saved_steps(lambda step: ["last.pt"] if step % 2 else [], 20, step_seconds=1, save_seconds=60)
    assert set(range(1, 20, 2)) <= set(saved)


def test_snapshots_take_little_of_the_time_of_a_script_that_writes_in_every_step():
    steps = 100_000
    for written in (lambda step: [], lambda step: ["log"], lambda step: [f"{step}.png"]):
        assert 0 < 0.2 * len(saved_steps(written, steps)) < 0.05 * 0.01 * steps


def test_a_restart_of_the_script_leaves_nothing_in_the_journal(tmp_path):
    code = f"""
import os, sys, types
sys.path.insert(0, {str(STARTUP.parents[1])!r})
if "GRADMESH_RESTARTED_SCRIPT" in os.environ:
    sys.exit(print(os.pread(int(os.environ["GRADMESH_RESTARTED_SCRIPT"]), 4096, 0).decode()))
from gradmesh_engine.script.trainers.requests import Requests
channel = types.SimpleNamespace(keep_across_exec=lambda: None)
Requests(channel, [dict(type="open", source=os.getcwd(), journal={str(tmp_path / "job/work/journal")!r})]).restart_script(None)
"""
    (tmp_path / "job/work/root/home").mkdir(parents=True)
    output, records = journal_of(code, tmp_path, project="job/work/root/home/project")
    assert json.loads(output)[-1]["stale"] == ["parameters", "optimizer"]
    assert records == set()


def test_making_the_folder_of_a_librarys_cache_is_no_write_outside_the_project(tmp_path):
    for name in ("project", "job/work"):
        (tmp_path / name).mkdir(parents=True)
    code = """
import os
from gradmesh_engine.files.writes import Writes
writes = Writes("job/work/journal", ["project"], [])
writes.install()
os.mkdir("kernels")
os.mkdir("kernels-report")
os.mkdir("models")
os.mkdir("results")
print(*map(os.path.basename, writes.journal.paths("outside")))
"""
    folders = {"PYTHONPATH": STARTUP.parents[1], "TMPDIR": tmp_path / "temporary", "TORCHINDUCTOR_CACHE_DIR": tmp_path / "kernels"}
    folders |= {"TORCH_HOME": tmp_path / "models", "PROJECT_HOME": tmp_path / "results"}
    noted = subprocess.check_output([sys.executable, "-c", code], cwd=tmp_path, env=os.environ | folders, text=True)
    assert sorted(noted.split()) == ["kernels-report", "results"]


def test_the_journal_has_what_the_script_removes_and_what_it_misses(tmp_path):
    code = """
import contextlib, os, shutil, sqlite3
os.makedirs("out/deep")
for name in ("out/deep/a", "b", "c"):
    open(name, "w+").close()
shutil.rmtree("out")
os.rename("b", "c")
open("c").close()
sqlite3.connect("study.db")
with contextlib.suppress(FileNotFoundError):
    open("history.json")
assert not os.path.exists("../job/work/program")
os.system("true")
assert os.path.exists("../job/work/program")
"""
    _, records = journal_of(code, tmp_path)
    found = {record.replace("project/", "") for record in records if record.startswith(("removed", "moved", "sought"))}
    assert found == {"removed out/deep/a", "removed out/deep", "removed out", "moved b", "sought study.db", "sought history.json"}


@pytest.mark.parametrize("owner", ["snapshot", "trainer", "user"])
@pytest.mark.parametrize(
    "write",
    ['open("file", "w").write("fresh")', 'open("file", "r+").write("new")', 'os.system("printf fresh > file")'],
)
@pytest.mark.parametrize("links", ["", 'os.link("file", "twin")'])
def test_a_write_shows_in_the_maps_and_links_of_the_script_and_nowhere_else(owner, write, links, tmp_path):
    project, other = tmp_path / "job/work/root/project", tmp_path / "job/snapshots/1--0.object.part"
    for folder in (project, other.parent, tmp_path / "plain"):
        folder.mkdir(parents=True)
    for path in (other, tmp_path / "plain/file"):
        path.write_text("saved")
    before = other.stat()
    if owner == "user":
        (project / "file").symlink_to(f"/.{other}")
    else:
        os.link(other, project / "file")
    if owner == "trainer":
        note_shared(before, Journal(str(tmp_path / "job/work/journal")))
    code = f"""
import mmap, os
reader = open("file", "rb", buffering=0)
mapped = mmap.mmap(reader.fileno(), 0, access=mmap.ACCESS_READ)
reader.read(1)
{links}
{write}
print(mapped[:], reader.read())
"""
    output, _ = journal_of(code, tmp_path, project=project)
    assert output == subprocess.check_output([sys.executable, "-c", code], cwd=tmp_path / "plain", text=True)
    assert content_of(project) == content_of(tmp_path / "plain")
    assert (other.read_text(), other.stat().st_mtime_ns) == ("saved", before.st_mtime_ns)
    assert os.path.samestat(before, (project / "file" if owner == "snapshot" else other).stat())


def test_a_child_that_goes_on_reading_the_original_is_reported(tmp_path):
    project = tmp_path / "job/work/root/project"
    project.mkdir(parents=True)
    (tmp_path / "data").write_text("saved")
    (project / "data").symlink_to(f"/.{tmp_path}/data")
    code = 'import subprocess; child = subprocess.Popen(["sleep", "60"], stdin=open("data")); open("data", "r+"); child.kill()'
    assert "stale job/work/root/project/data" in journal_of(code, tmp_path, project=project)[1]


def test_a_rename_does_not_copy_the_object_of_a_snapshot(tmp_path):
    project, linked = tmp_path / "job/work/root/project", tmp_path / "job/snapshots/1--0.object.part"
    for folder in (project, linked.parent):
        folder.mkdir(parents=True)
    linked.write_text("saved")
    os.link(linked, project / "last")
    journal_of('import os; os.rename("last", "previous")', tmp_path, project=project)
    assert (project / "previous").samefile(linked)


def test_the_end_of_a_script_closes_its_hdf5_files(tmp_path):
    h5py = pytest.importorskip("h5py")
    code = """
import h5py, os
from gradmesh_engine.script.process.ending import end_script
file = h5py.File("results.h5", "w", libver="latest")
file["rows"] = [1, 2]
end_script()
os._exit(0)
"""
    run_with_engine(code, tmp_path)
    assert list(h5py.File(tmp_path / "results.h5")["rows"]) == [1, 2]
