"""A script that is not the main trainer's sees its own writes outside the project, and changes nothing there."""

import os
import shutil
import subprocess
import sys
import time
from pathlib import Path

import pytest

import gradmesh_engine
from gradmesh_engine.compat.landlock import can_confine

EARLIER = {"log.csv": "header\n1\n", "model.pt": "finished", "epoch/best.pt": "best", "epoch/deep/last.pt": "last"}
START = """
import glob, logging, os, shutil, sqlite3, subprocess, sys, tarfile, tempfile
from pathlib import Path
from gradmesh_engine.files.audit import own_work
from gradmesh_engine.files.writes import Writes
out, role, since = Path(sys.argv[1]), sys.argv[2], float(sys.argv[3])
if role != "plain":
    writes = Writes(os.path.abspath("../job/work/journal"), ["."], [str(out)])
    writes.install()
    overlay = writes.make_overlay(since, is_trial=role == "trial")
    overlay.open()
def main(command):
    os.spawnlp(os.P_WAIT, "sh", "sh", "-c", f"cd {out} && {command}")
def show():
    print(sorted((str(path.relative_to(out)), path.is_file() and path.read_bytes()[:200]) for path in out.rglob("*")))
    print(sorted((os.path.relpath(folder, out), sorted(folders), sorted(files)) for folder, folders, files in os.walk(out)))
"""
CHANGES = {
    "truncate": "file = open(out / 'log.csv', 'w'); file.write('new'); file.close(); assert file.name == str(out / 'log.csv')",
    "append": "logging.basicConfig(filename=out / 'log.csv'); logging.warning('line')",
    "update": "with open(os.fsencode(out / 'model.pt'), 'r+b') as file: file.write(b'F')",
    "clear": "shutil.rmtree(out); assert not out.exists(); os.makedirs(out / 'epoch'); (out / 'epoch/a').write_text('a')",
    "unlink": "[path.unlink() for path in list(out.rglob('*.pt'))]; (out / 'epoch/deep').rmdir()",
    "rotate": "os.rename(out / 'epoch', out / 'old'); (out / 'epoch').mkdir(); shutil.move(out / 'log.csv', out / 'old')",
    "atomic": "fd, name = tempfile.mkstemp(dir=out); os.write(fd, b'new'); os.close(fd); os.replace(name, out / 'model.pt')",
    "from the project": "Path('own').write_text('own'); shutil.move('own', out / 'model.pt'); shutil.move(out / 'log.csv', 'own')",
    "copy": "shutil.copytree(out / 'epoch', out / 'copy'); shutil.copy2(out / 'log.csv', out / 'model.pt')",
    "links": "os.symlink('model.pt', out / 'latest'); (out / 'latest').write_text('new'); os.link(out / 'log.csv', out / 'twin')",
    "through a link": "os.symlink(out, 'results'); Path('results/model.pt').write_text('new'); os.remove('results/log.csv')",
    "change folder": "os.chdir(out); os.mkdir('new'); os.truncate('log.csv', 2); os.chdir('new'); Path('a').write_text('a')",
    "archive": "with tarfile.open(out / 'model.pt', 'w') as archive: archive.addfile(tarfile.TarInfo('a'))",
    "native": "import torch; torch.save(7, out / 'model.pt'); print(torch.load(out / 'model.pt'))",
    "descriptors": "file = tempfile.TemporaryFile(); open(f'/proc/self/fd/{file.fileno()}', 'r+b'); open('/dev/stdout', 'a')",
    "program that clears": "subprocess.run(['rm', '-rf', out]); out.mkdir(); (out / 'a').write_text('a')",
    "shell that removes": "os.system(f'rm {out}/*.pt && rm -r {out}/epoch/deep')",
    "errors": """
for call in (out.mkdir, out.rmdir, (out / "absent").unlink, (out / "absent/a").touch, lambda: open(out / "log.csv", "x")):
    try:
        call()
    except OSError as error:
        print(type(error).__name__)
""",
}


def content_of(folder):
    return {str(path.relative_to(folder)): path.read_bytes() for path in folder.rglob("*") if path.is_file()}


def run(folder, code, role, since=0.0):
    """Returns what the code prints, and what the real folder then has."""
    shutil.rmtree(folder / "place", ignore_errors=True)
    place = folder / "place"
    for name, text in {
        "project/train.py": START + code,
        "home/.profile": "",
        "job/work/journal": "",
        **{f"out/{name}": text for name, text in EARLIER.items()},
    }.items():
        (place / name).parent.mkdir(parents=True, exist_ok=True)
        (place / name).write_text(text)
    env = os.environ | {"PYTHONPATH": str(Path(gradmesh_engine.__file__).parents[1]), "TMPDIR": str(place / "job")}
    env["HOME"] = str(place / "home")
    command = [sys.executable, "train.py", str(place / "out"), role, str(since)]
    return subprocess.check_output(command, cwd=place / "project", env=env, text=True), content_of(place / "out")


def encoded(files):
    return {name: text.encode() for name, text in files.items()}


@pytest.mark.parametrize("name", CHANGES)
def test_a_trial_sees_what_plain_python_sees_and_changes_nothing(tmp_path, name):
    code = f"{CHANGES[name]}\nshow()"
    assert run(tmp_path, code, "trial") == (run(tmp_path, code, "plain")[0], encoded(EARLIER))


@pytest.mark.parametrize("name", [name for name in CHANGES if name != "native"])
def test_the_first_start_leaves_the_files_of_plain_python_once_it_counts(tmp_path, name):
    later = time.time() + 3600
    assert run(tmp_path, f"{CHANGES[name]}\noverlay.close(is_first=True)", "follower", later) == run(tmp_path, CHANGES[name], "plain")


def test_a_joiner_finds_the_files_of_the_job_and_continues_its_log_as_the_main_trainer(tmp_path):
    code = """
shutil.rmtree(out)
os.makedirs(out)
log = open(out / "log.csv", "w")
log.write("header\\n")
(out / "own.txt").write_text("own")
overlay.settle()
print((out / "epoch/best.pt").read_text())
log.write("2\\n")
main("echo 2 >> log.csv; echo -n better > epoch/best.pt")
print((out / "epoch/best.pt").read_text(), overlay.close(is_first=False))
log.write("3\\n")
log.close()
"""
    files = EARLIER | {"log.csv": "header\n1\n2\n3\n", "epoch/best.pt": "better", "own.txt": "own"}
    assert run(tmp_path, code, "follower") == ("best\nbetter []\n", encoded(files))


@pytest.mark.parametrize(
    "start",
    [
        "log = open(path, 'w'); log.write('header\\n')",
        "log = open(path, 'w+'); log.write('another header\\n')",
        "path.write_text('header\\n')",
        "shutil.rmtree(out); out.mkdir(); log = open(path, 'a'); log.write('header\\n')",
        "log = open(path, 'a')",
    ],
)
def test_a_resumed_script_leaves_the_log_of_plain_python_without_a_stop(tmp_path, start):
    code = f"""
path, log = out / "log.csv", None
{start}
(out / "model.pt").write_text("new")
assert overlay.close(is_first=True, resumes=True) == []
with log or open(path, "a") as file:
    file.write("2\\n")
"""
    plain = "with open(out / 'log.csv', 'w') as log: log.write('header\\n1\\n2\\n'); (out / 'model.pt').write_text('new')"
    assert run(tmp_path, code, "follower") == run(tmp_path, plain, "plain")


def test_a_resumed_script_keeps_what_it_appends_at_its_start_and_the_rows_that_it_cannot_continue(tmp_path):
    code = """
with open(out / "log.csv", "a") as log:
    log.write("start\\n")
main("echo other >> log.csv")
main("touch STOP")
os.remove(out / "STOP")
stream = open(out / "model.pt", "wb")
overlay.close(is_first=True, resumes=True)
stream.write(b"new")
stream.close()
"""
    files = EARLIER | {"log.csv": "header\n1\nother\nstart\n", "model.pt": "new", "model.pt.before-resume": "finished"}
    assert run(tmp_path, code, "follower") == ("", encoded(files))


def test_the_node_hears_of_a_file_that_comes_or_goes_and_not_of_one_that_does_both_in_a_step(tmp_path):
    code = """
overlay.close(is_first=True)
write, remove = lambda: (out / "scratch").write_text("x"), (out / "scratch").unlink
for step in ([write, remove], [write], [write], [remove], [write, remove], [write]):
    [action() for action in step]
    print(int(writes.outside.take_news()), end="")
"""
    assert run(tmp_path, code, "follower")[0] == "010101"


def test_the_folder_of_a_temporary_file_is_no_result(tmp_path):
    code = """
for folder in (None, out):
    tempfile.NamedTemporaryFile(dir=folder).close()
    tempfile.TemporaryFile(dir=folder).close()
os.utime(tempfile.gettempdir())
print([path for path in writes.journal.paths("outside") if os.path.exists(path)])
"""
    assert run(tmp_path, f"overlay.close(is_first=True){code}", "follower") == ("[]\n", encoded(EARLIER))


def test_a_file_that_is_open_for_updates_does_not_continue_in_that_of_the_job(tmp_path):
    code = "file = open(out / 'model.pt', 'w+b'); overlay.settle(); print(*map(os.path.basename, overlay.close(is_first=False)))"
    assert run(tmp_path, code, "follower") == ("model.pt\n", encoded(EARLIER))


def test_a_download_stays_on_the_machine_and_a_program_finds_the_folder_that_it_is_given(tmp_path):
    code = """
(out / "small").write_text("small")
assert not overlay.keep_prepared()
os.remove(out / "small")
(out / "unpacked").mkdir()
subprocess.check_call(["touch", out / "unpacked/a"])
(out / "data").write_bytes(bytes(2**20))
(out / "model.pt").write_text("other")
assert overlay.keep_prepared()
"""
    assert run(tmp_path, code, "follower")[1] == encoded(EARLIER) | {"unpacked/a": b"", "data": bytes(2**20)}


PROGRAMS = [
    "subprocess.run('echo 2 >> log.csv; cp log.csv copy.csv; mv model.pt epoch', shell=True, cwd=out)",
    "subprocess.check_call(['cp', out / 'log.csv', out / 'epoch/new.csv'])",
    "os.system(f'echo new > {out}/model.pt; cat {out}/epoch/*.pt >> {out}/log.csv')",
    "print(subprocess.check_output(['cat', out / 'log.csv']))",
    "subprocess.Popen(['tee', out / 'log.csv'], stdin=subprocess.PIPE).communicate(b'new')",
    "print(os.popen(f'cp {out}/log.csv {out}/model.pt; rm {out}/epoch/best.pt').close())",
    "subprocess.Popen(['touch', 'ready'], cwd=out)\nwhile not (out / 'ready').exists(): pass",
]


@pytest.mark.parametrize("code", PROGRAMS)
def test_the_program_of_a_follower_changes_only_what_its_script_sees(tmp_path, code):
    assert run(tmp_path, f"{code}\nshow()", "follower") == (run(tmp_path, f"{code}\nshow()", "plain")[0], encoded(EARLIER))


OF_TRIALS = [
    *PROGRAMS,
    "os.system(f'gzip -n {out}/log.csv'); assert (out / 'log.csv.gz').exists()",
    "os.system(f'mkdir -p {out}/a/b && cp {out}/log.csv {out}/a/b/'); assert (out / 'a').exists()",
    "(out / 'new').write_text('new'); subprocess.check_call(['cp', out / 'new', out / 'model.pt'])",
    "os.chdir(out); os.system('echo new > model.pt'); subprocess.check_call(['mv', 'log.csv', 'epoch'])",
    "print(subprocess.check_output(['sed', '/header/d', out / 'log.csv']))",
    "subprocess.check_call(['cp', out / 'log.csv', out / 'model.pt'], preexec_fn=os.setsid)",
    "print(os.system('exit 3'))\ntry: subprocess.run(['absent'])\nexcept FileNotFoundError: print('absent')",
]


@pytest.mark.parametrize("is_named", [True, False])
@pytest.mark.parametrize("code", OF_TRIALS)
def test_the_program_of_a_trial_changes_no_earlier_file(tmp_path, code, is_named):
    forget = "" if is_named else "writes.outside.named.clear()"
    assert run(tmp_path, f"{forget}\n{code}\nshow()", "trial", time.time() + 3600) == (
        run(tmp_path, f"{code}\nshow()", "plain")[0],
        encoded(EARLIER),
    )


@pytest.mark.skipif(not can_confine(), reason="needs Landlock")
def test_the_program_of_a_trial_replaces_a_large_file_and_adds_to_a_large_folder_in_private(tmp_path):
    code = """
main("truncate -s 65M model.pt")
subprocess.check_call(["cp", out / "log.csv", out / "model.pt"])
main("truncate -s 65M epoch/best.pt")
subprocess.check_call(f"cp {out}/log.csv {out}/epoch/", shell=True)
print((out / "model.pt").read_text() + (out / "epoch/log.csv").read_text())
"""
    output, files = run(tmp_path, code, "trial", time.time() + 3600)
    assert output == 2 * EARLIER["log.csv"] + "\n"
    assert files.keys() == EARLIER.keys() and len(files["model.pt"]) == 65 * 2**20


@pytest.mark.skipif(not can_confine(), reason="needs Landlock")
def test_the_program_of_a_trial_cannot_change_a_place_that_its_command_does_not_name(tmp_path):
    code = """
os.environ["OUT"] = str(out)
for command in ("echo new > $OUT/model.pt", "rm $OUT/log.csv", "mkdir $OUT/new", "echo new > $TMPDIR/a > ~/.profile > /dev/null"):
    print(os.system(command) == 0, subprocess.call(command, shell=True) == 0)
main("echo -n free > log.csv")
"""
    assert run(tmp_path, code, "trial") == (3 * "False False\n" + "True True\n", encoded(EARLIER | {"log.csv": "free"}))


@pytest.mark.parametrize("role", ["trial", "follower"])
def test_hidden_results_stay_private_and_settings_do_not(tmp_path, role):
    private = ["out/.exp/log.csv", "out/.log", "other/.exp/log.csv", "home/.exp/log.csv"]
    shared = ["out/.cache/a.csv", "out/.lock", "home/.marks", "home/.library/settings.json", "home/.cache/a.csv"]
    code = f"""
main("mkdir ../other")
for name in {private + shared}:
    (out.parent / name).parent.mkdir(parents=True, exist_ok=True)
    (out.parent / name).write_text(name)
    assert (out.parent / name).read_text() == name
"""
    run(tmp_path, code, role)
    assert [name for name in private + shared if (tmp_path / "place" / name).exists()] == shared


def test_a_follower_sees_later_changes_to_what_its_program_has_only_read(tmp_path):
    code = "subprocess.run(['true'], cwd=out); main('echo -n newer > model.pt'); print((out / 'model.pt').read_text())"
    assert run(tmp_path, code, "follower")[0] == "newer\n"


def test_a_follower_sees_the_real_files_while_its_programs_have_copies(tmp_path):
    code = """
first, second = (subprocess.Popen(["cat"], stdin=subprocess.PIPE, cwd=out) for _ in range(2))
overlay.settle()
main("echo -n newer > model.pt")
print((out / "model.pt").read_text())
for program in (first, second):
    program.communicate()
    print((out / "model.pt").read_text(), (out / "log.csv").exists())
"""
    assert run(tmp_path, code, "follower")[0] == "newer\nnewer True\nnewer True\n"


def test_the_running_program_of_a_new_main_trainer_continues_the_real_files(tmp_path):
    code = """
command = f"tee {out}/log.csv; echo -n late > {out}/model.pt"
tee = subprocess.Popen(command, shell=True, stdin=subprocess.PIPE, stdout=subprocess.PIPE, bufsize=0)
tee.stdin.write(b"header\\n")
while (out / "log.csv").read_text() != "header\\n":
    pass
overlay.settle()
print(overlay.close(is_first=False))
tee.communicate(b"2\\n")
"""
    assert run(tmp_path, code, "follower") == ("[]\n", encoded(EARLIER | {"log.csv": "header\n1\n2\n", "model.pt": "late"}))


NATIVE = {
    "h5py": "with h5py.File(path, 'a') as file: file['x'] = [1]",
    "sqlite3": "database = sqlite3.connect(path); database.execute('create table x (y)'); database.close()",
    "pyarrow": "from pyarrow import feather, parquet; table = pyarrow.table({'x': [1]}); feather.write_feather(table, str(path))\n"
    "parquet.ParquetWriter(path, table.schema).close(); assert parquet.read_table(path).schema == table.schema",
}


@pytest.mark.parametrize("library", NATIVE)
def test_native_code_of_a_follower_changes_no_large_file(tmp_path, library):
    pytest.importorskip(library)
    code = f"""
import {library}
path = out / "large"
overlay.close(is_first=True)
{NATIVE[library].replace("'x'", "'w'").replace("table x", "table w")}
os.truncate(path, 2**26 + 2**20)
before = os.stat(path).st_mtime_ns
overlay.open()
{NATIVE[library]}
assert os.stat(path).st_mtime_ns != before
main("stat -c %.9Y large | tr -d .")
print(before)
"""
    found, before = run(tmp_path, code, "follower")[0].split()
    assert found == before


def test_the_main_trainer_notes_its_logs_and_the_one_to_which_another_program_appends(tmp_path):
    code = """
overlay.close(is_first=True)
held = open(out / "held.txt", "w")
held.write("header\\n")
writes.outside.begin_steps(0)
for step in (1, 2, 3):
    held.write("row\\n")
    (out / "model.pt").write_text("new")
    for name in ("log.csv", "shared.csv") if step > 1 else ():
        with open(out / name, "a") as file:
            file.write("row\\n")
    writes.outside.logs.after_step(step)
    main("echo other >> shared.csv")
records = [record.replace(f"{out}/", "") for record in Path("../job/work/journal").read_text().split("\\0")]
print(*sorted(record for record in records if "extended" in record or "contested" in record), (out / "held.txt").stat().st_size, sep=",")
"""
    lengths = "contested 0 shared.csv,extended 6 shared.csv,extended 7 held.txt,extended 9 log.csv"
    assert run(tmp_path, code, "follower")[0] == f"{lengths},unextended 0 held.txt,unextended 1 log.csv,unextended 1 shared.csv,19\n"


DATABASE = """
def of_main(statement):
    code = f"import sqlite3; c = sqlite3.connect({str(out / 'study.db')!r}); print(c.execute({statement!r}).fetchall()); c.commit()"
    with own_work():
        return subprocess.check_output([sys.executable, "-c", code], text=True, env={}).strip()
def rows():
    return [row["who"] for row in database.execute("select who from steps")]
for statement in ("pragma journal_mode = MODE", "create table steps (who)", "insert into steps values ('main')"):
    of_main(statement)
database = sqlite3.connect(out / "study.db")
database.row_factory = sqlite3.Row
database.create_function("own", 0, lambda: "own")
database.execute("pragma foreign_keys = on")
database.execute("create table if not exists steps (who)")
cursor = database.cursor()
overlay.settle()
"""


@pytest.mark.parametrize("mode", ["delete", "wal"])
def test_a_follower_reads_the_real_database_changes_its_own_and_continues_the_real_one_as_the_main_trainer(tmp_path, mode):
    code = """
of_main("insert into steps values ('second')")
print(rows())
for row in database.execute("select who from steps"):
    cursor.executemany("insert into steps values (own() || ?)", iter([(1,)]))
database.commit()
print(rows(), of_main("select who from steps"))
of_main("insert into steps values ('third')")
print(overlay.close(is_first=False))
cursor.execute("insert into steps values (own())")
database.commit()
print(rows(), of_main("select count(*) from steps"), database.execute("pragma foreign_keys").fetchone()[0])
"""
    assert run(tmp_path, DATABASE.replace("MODE", mode) + code, "follower")[0].splitlines() == [
        "['main', 'second']",
        "['main', 'second', 'own1', 'own1'] [('main',), ('second',)]",
        "[]",
        "['main', 'second', 'third', 'own'] [(4,)] 1",
    ]


def test_rows_that_nobody_has_committed_are_named_as_lost(tmp_path):
    code = "cursor.execute('insert into steps values (1)'); print(*map(os.path.basename, overlay.close(is_first=False)))"
    assert run(tmp_path, DATABASE.replace("MODE", "delete") + code, "follower")[0] == "study.db\n"


@pytest.mark.parametrize("mode", ["delete", "wal"])
def test_the_database_of_the_first_start_becomes_real_while_it_is_open(tmp_path, mode):
    code = f"""
(out / "new").mkdir()
database = sqlite3.connect(out / "new/study.db")
database.executescript("pragma journal_mode = {mode}; create table steps (number)")
database.execute("insert into steps values (1)")
print(overlay.close(is_first=True))
database.execute("insert into steps values (2)")
database.commit()
database.close()
print(sqlite3.connect(out / "new/study.db").execute("select * from steps").fetchall())
"""
    assert run(tmp_path, code, "follower")[0] == "[]\n[(1,), (2,)]\n"


def test_a_trial_does_not_change_a_database(tmp_path):
    code = "database = sqlite3.connect(out / 'study.db'); database.execute('create table a (b)'); print((out / 'study.db').exists())"
    assert run(tmp_path, code, "trial") == ("True\n", encoded(EARLIER))
