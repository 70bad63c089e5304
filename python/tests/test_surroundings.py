"""A job's script finds the variables, the code and the files that it would find under plain Python."""

import hashlib
import json
import os
import shutil
import subprocess
import sys
import sysconfig
from pathlib import Path
from site import ENABLE_USER_SITE

import pytest

import gradmesh_engine
from gradmesh_engine.spare.releases import is_released

STARTUP = Path(gradmesh_engine.__file__).parent / "startup"


class Place:
    """A user's project and its private copy."""

    def __init__(self, folder):
        self.folder = folder.resolve()
        self.project = self.folder / "project"
        self.journal = self.folder / "work/journal"
        self.copy = Path(f"{self.folder}/work/root{self.project}")
        self.site = self.folder / "site-packages"
        for made in (self.project, self.copy, self.site):
            made.mkdir(parents=True)
        self.journal.touch()

    def run(self, code, **variables):
        """Runs a script in the copy as `mesh run` does."""
        write(self.copy, {"train.py": code})
        settings = {
            "PYTHONPATH": os.pathsep.join([str(STARTUP), str(self.site), *filter(None, [variables.pop("PYTHONPATH", "")])]),
            "GRADMESH_WRITES": json.dumps({"journal": str(self.journal), "folders": [str(self.copy)]}),
        }
        return subprocess.check_output([sys.executable, "train.py"], cwd=self.copy, env=os.environ | settings | variables, text=True)

    def submit_from(self, others, **shell):
        """Gives the job a shell whose variables `others` have not travelled."""
        digests = {sha256(name)[:12]: int(sha256(f"{name}={value}")[:4], 16) for name, value in others.items()}
        write(self.folder, {"environment.json": json.dumps({"values": {}, "shell": {"others": digests, **shell}})})

    def records(self, kind):
        records = (record.split(" ", 2) for record in self.journal.read_text().split("\0")[:-1])
        return {name: value for found, value, name in records if found == kind}


def sha256(text):
    return hashlib.sha256(text.encode()).hexdigest()


def write(folder, files):
    for name, content in files.items():
        (folder / name).parent.mkdir(parents=True, exist_ok=True)
        (folder / name).write_text(content)


@pytest.fixture
def place(tmp_path):
    return Place(tmp_path)


def test_a_variable_that_has_stayed_in_the_shell_stops_the_script_that_reads_it(place):
    write(place.site, {"library.py": "import os\ndef resolve(name): return os.environ.get(name)"})
    place.submit_from({"TOKEN": "mine", "SAME": "1", "OTHER": "mine", "OWN": "mine", "PASSED": "mine"})
    node = {"SAME": "1", "OTHER": "theirs", "PASSED": "theirs", "GRADMESH_NODE_ENV": "SAME,OTHER"}
    code = 'import os, library\nos.environ["OWN"] = "own"\nprint(library.resolve("TOKEN"), *map(os.getenv, ["SAME", "OWN", "PASSED"]))'
    assert place.run(code, **node) == "None 1 own theirs\n"
    for read in ('os.getenv("TOKEN")', '"TOKEN" in os.environ', 'os.path.expandvars("$TOKEN")', 'os.environ["OTHER"]'):
        printed = place.run(f"import os\ntry: {read}\nexcept SystemExit as stop: print(stop)", **node)
        assert f"pass --env {'OTHER' if 'OTHER' in read else 'TOKEN'}," in printed


def test_the_users_code_does_not_find_a_setting_of_the_node(place):
    write(place.site, {"library.py": "import os\ndef resolve(name): return os.environ.get(name)"})
    place.submit_from({})
    code = 'import os, library\nprint(os.getenv("decay".upper()), library.resolve("OFFLINE"))'
    assert place.run(code, DECAY="0.5", OFFLINE="1", GRADMESH_NODE_ENV="DECAY,OFFLINE") == "None 1\n"


@pytest.mark.parametrize("listing", ["os.environ.copy()", "dict(os.environ)", "{name: os.environ[name] for name in os.environ}"])
def test_a_copy_of_the_environment_is_no_read_of_each_variable(place, listing):
    place.submit_from({"EDITOR": "mine"})
    assert place.run(f"import os\nprint({listing}['EDITOR'])", EDITOR="theirs", GRADMESH_NODE_ENV="EDITOR") == "theirs\n"


def test_an_installed_module_does_not_replace_one_of_the_users_path(place):
    write(place.site, {"library.py": "", "other.py": ""})
    place.submit_from({}, modules={"library": str(place.folder / "checkout"), "other": str(place.site)})
    printed = place.run("import other\ntry: import library\nexcept SystemExit as stop: print(stop)")
    assert f"your PYTHONPATH has library in {place.folder}/checkout, which this machine lacks" in printed


def test_a_compiled_function_may_read_a_variable(place):
    code = """
import os, torch
@torch.compile(fullgraph=True, backend="eager")
def scale(x):
    return x * float(os.environ.get("SCALE", "1")) * float(os.getenv("MISSING", "2"))
print(scale(torch.ones(())).item())
"""
    place.submit_from({})
    assert place.run(code, SCALE="3") == "6.0\n"


@pytest.mark.parametrize("way", ["path", "link", "finder", "strict", "script", "away", "listed"])
def test_every_way_into_the_project_leads_to_the_submitted_copy(place, way):
    for folder, version in ((place.project, "today"), (place.copy, "submitted")):
        write(folder, {f"src/net/{name}.py": f"VERSION = {version!r}" for name in ("__init__", "layers")})
    source, variables, first = place.project / "src", {}, ""
    if way == "path":
        variables["PYTHONPATH"] = str(source)
    elif way == "link":
        (place.folder / "link").symlink_to(place.project)
        variables["PYTHONPATH"] = str(place.folder / "link/src")
    elif way == "finder":
        # This is the finder that `pip install -e .` writes if a path file would expose more than the package.
        template = pytest.importorskip("setuptools.command.editable_wheel")._finder_template
        site = Path(sysconfig.get_path("purelib", "posix_user", {"userbase": str(place.folder)}))
        finder = template("net", {"net": str(source / "net")}, {})
        write(site, {"__editable___net_finder.py": finder, "net.pth": "import __editable___net_finder as f; f.install()"})
        variables["PYTHONUSERBASE"] = str(place.folder)
        if not ENABLE_USER_SITE:
            pytest.skip("this Python ignores the user's site folder")
    elif way == "strict":
        links = place.folder / "__editable__.net-1.0/net"
        links.mkdir(parents=True)
        for file in (source / "net").iterdir():
            (links / file.name).symlink_to(file)
        variables["PYTHONPATH"] = str(links.parent)
    elif way in ("script", "away"):
        if way == "away":
            shutil.rmtree(place.project)
        first = f"import sys\nsys.path.insert(0, {str(source)!r})\n"
    else:
        variables["GRADMESH_IMPORT_FOLDERS"] = '["src"]'
    assert place.run(f"{first}import net.layers\nprint(net.VERSION, net.layers.VERSION)", **variables) == "submitted submitted\n"


def test_a_child_process_imports_the_copy_and_an_environment_in_the_project_stays(place):
    write(place.project, {"src/net.py": "print('today')", "venv/lib/installed.py": "print(__file__)"})
    write(place.copy, {"src/net.py": "print('submitted')"})
    (place.copy / "venv").symlink_to(place.project / "venv")
    code = "import os, subprocess, sys\ndel os.environ['GRADMESH_WRITES']\nsubprocess.run([sys.executable, '-c', 'import net, installed'])"
    output = place.run(code, PYTHONPATH=f"{place.project}/src:{place.project}/venv/lib")
    assert output == f"submitted\n{place.project}/venv/lib/installed.py\n"


@pytest.mark.parametrize(
    ("origin", "installer", "expected"),
    [
        (None, "pip", True),
        ({"url": "https://example.com/net-1-py3-none-any.whl"}, "pip", True),
        ({"url": "file:///build/work", "dir_info": {}}, "conda", True),
        ({"url": "file:///srv/net", "dir_info": {}}, "pip", False),
        ({"url": "file:///srv/net-1-py3-none-any.whl"}, "pip", False),
        ({"url": "https://example.com/net.git", "vcs_info": {"vcs": "git"}}, "uv", False),
    ],
)
def test_a_spare_takes_only_a_package_from_an_index_for_a_release(place, monkeypatch, origin, installer, expected):
    metadata = {"RECORD": "lab/net.py,,\n", "INSTALLER": installer} | ({} if origin is None else {"direct_url.json": json.dumps(origin)})
    write(place.site / "net-1.dist-info", metadata)
    write(place.site, {"neighbour-1.dist-info/RECORD": "lab/neighbour.py,,\n"})
    write(place.project, {"own.egg-info/top_level.txt": "own"})
    monkeypatch.setattr(sys, "path", [str(place.site), str(place.project)])
    assert is_released("lab.net", str(place.site / "lab/net.py")) == expected
    assert not is_released("loose", str(place.site / "loose.py"))
    assert not is_released("own", str(place.project / "own.py"))


def borrow(place, files):
    """Gives the user files that the copy has as links."""
    write(place.project, files)
    for name in files:
        (place.copy / name).parent.mkdir(parents=True, exist_ok=True)
        os.symlink(f"/.{place.project}/{name}", place.copy / name)
        with open(place.journal, "a") as journal:
            journal.write(f"borrowed 1 {place.copy / name}\0")


@pytest.mark.parametrize(
    "look",
    [
        "os.path.islink('out/best.pt'), Path('out/best.pt').is_symlink(), os.lstat('out/best.pt').st_size",
        "sorted((e.name, e.is_symlink(), e.is_file(follow_symlinks=False)) for e in os.scandir('out'))",
        "[os.path.relpath(Path('out', name).resolve()) for name in ('best.pt', 'latest')], pickle.loads(pickle.dumps(os.stat)) is os.stat",
        "sorted((member.name, member.type, member.size) for member in tarfile.open(shutil.make_archive('a', 'tar', 'out')))",
        "sorted(p.name for p in Path(shutil.copytree('out', 'backup', symlinks=True)).rglob('*') if p.is_symlink())",
        "shell('tar cf a.tar out && tar tvf a.tar | cut -c1 | sort')",
        "shell('cp -r out/* . && find best.pt deep -type f | sort')",
        "shell('find -type f -name *.pt | sort'.replace('*', '\\\\*'))",
        "shell('sh pack.sh')",
    ],
)
def test_a_script_and_its_programs_find_files_where_the_user_has_them(place, look):
    borrow(place, {"out/best.pt": "weights", "out/deep/last.pt": "more"})
    for folder in (place.project, place.copy):
        (folder / "out/latest").symlink_to("best.pt")
        write(folder, {"pack.sh": "find out -type l"})
    code = f"import os, pickle, shutil, tarfile\nfrom pathlib import Path\nfrom subprocess import getoutput as shell\nprint({look})"
    assert place.run(code) == subprocess.check_output([sys.executable, "-c", code], cwd=place.project, text=True)


def test_a_program_of_a_library_gets_no_copies_unless_it_names_them(place):
    borrow(place, {"best.pt": "weights", "named.pt": "weights"})
    write(place.site, {"library.py": "import subprocess\ndef run(): subprocess.run(['true', '.', 'named.pt'])"})
    place.run("import library\nlibrary.run()")
    assert [(place.copy / name).is_symlink() for name in ("best.pt", "named.pt")] == [True, False]


def test_files_that_are_too_large_to_copy_for_a_program_are_reported(place):
    borrow(place, {"out/best.pt": ""})
    os.truncate(place.project / "out/best.pt", 5 * 2**30)
    place.run("import os\nos.system('true out')")
    assert place.records("linked").keys() == {str(place.copy / "out")}


def test_only_a_copy_of_the_code_skips_a_link_whose_target_has_not_travelled(place):
    (place.copy / "data").mkdir()
    links = [place.copy / "settings.txt", place.copy / "data/table.csv"]
    for link in links:
        link.symlink_to("absent")
    with open(place.journal, "a") as journal:
        journal.writelines(f"dangling 0 {link}\0" for link in links)
    code = """
import os, shutil
shutil.copytree(".", "out/code", ignore=shutil.ignore_patterns("out"))
shutil.copytree(".", "out/links", ignore=shutil.ignore_patterns("out"), symlinks=True)
print(sorted(os.listdir("out/code")), sorted(os.listdir("out/links")), os.listdir("data"))
try:
    shutil.copytree("data", "out/data")
except shutil.Error:
    print("refused")
"""
    assert place.run(code).splitlines() == ["['data', 'train.py'] ['data', 'settings.txt', 'train.py'] ['table.csv']", "refused"]


def test_a_run_folder_opens_but_is_not_listed_until_the_script_writes_there(place):
    borrow(place, {"runs/first/model": "weights", "runs/second/model": "weights"})
    with open(place.journal, "a") as journal:
        journal.writelines(f"hidden 0 {place.copy / name}\0" for name in ("runs", "runs/first", "runs/second"))
    code = """
import glob, os, pathlib
def show():
    print(sorted(os.listdir()), glob.glob("runs/*"), [path.name for path in pathlib.Path().rglob("model")], len(list(os.walk("."))))
show()
print(open("runs/first/model").read())
open("runs/second/own", "w").close()
show()
"""
    assert place.run(code).splitlines() == ["['train.py'] [] [] 1", "weights", "['runs', 'train.py'] ['runs/second'] ['model'] 3"]
