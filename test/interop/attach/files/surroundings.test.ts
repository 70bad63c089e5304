// What a script finds around it on two hosts, in a second run and after --resume.
import { existsSync } from 'node:fs'
import t from 'tap'
import { HOME, type Host, Network, networkUnavailable, startMesh } from '../../../hosts/index.ts'
import { findPython } from '../../support/programs.ts'

const { path: python, skip: lacksPython } = findPython('torch', 'pip', 'setuptools')
const skip = lacksPython || networkUnavailable()

const SCRIPT = `import ctypes, glob, os, random, socket, sys, torch, gradmesh

rate = float(os.environ.get("LR", "0.1"))
print("drawn", random.random(), torch.rand(1).item(), "rate", rate)
teacher = "teacher.bin" if os.path.exists("teacher.bin") else None
if "native" in sys.argv and ctypes.CDLL(None).access(b"graph.onnx", 0) != 0:
    raise RuntimeError("cannot load the model graph.onnx")
log = open("progress.txt", "w")
log.write("step\\n")
with open("table.csv", "w") as table:
    table.write("step\\n")
model = torch.nn.Linear(1, 1)
optimizer = torch.optim.SGD(model.parameters(), lr=rate)
job = gradmesh.attach(model, optimizer)
for epoch in job.epochs(3):
    if epoch == 1:
        sizes = [len(open(path, "rb").read()) for path in [*filter(None, [teacher]), *sorted(glob.glob("kept/*/*.bin"))]]
        print("found", sizes, os.path.exists("runs/first/model.safetensors"), glob.glob("runs/*"), "runs" in os.listdir(), flush=True)
    for step in job.steps(torch.utils.data.DataLoader(torch.ones(8, 1), 4)):
        for x in step:
            model(x).square().mean().backward()
        optimizer.step()
        optimizer.zero_grad()
        log.write(f"{job.step}\\n")
        with open("table.csv", "a") as table:
            table.write(f"{job.step}\\n")
os.makedirs("kept/deep", exist_ok=True)
open("teacher.bin", "wb").write(bytes(2_000_000))
open("kept/deep/a.bin", "wb").write(bytes(3))
`

async function installVersions(host: Host, version: number): Promise<void> {
  const site = (await host.output([python, '-c', 'import site; print(site.USER_SITE, end="")'])).slice(HOME.length + 1)
  for (const name of ['labtools', 'tqdm'])
    host.write({ [`${site}/${name}.py`]: `FACTOR = ${version - 1}`, [`${site}/${name}-${version}.0.dist-info/RECORD`]: `${name}.py,,\n` })
}

t.test('a script finds what it would find under plain Python', { skip }, async t => {
  const network = new Network(t, { python })
  const [a, b] = ['a', 'b'].map(name => network.addHost(name))
  await startMesh([a!, b!], ['--python'])
  a!.write({ 'project/train.py': SCRIPT, 'project/.gitignore': 'kept\n*.onnx\n', 'project/graph.onnx': 'graph' })
  const train = async (flags: string, env = {}) => {
    const { code, text } = await a!.run(`mesh train --threads 1 --all-trainers ${flags}`, { cwd: 'project', env })
    t.equal(code, 0, code === 0 ? flags : text)
    return text
  }

  const first = await train('train.py --trainers 2 --steps 3 --out runs/first', { LR: '0.5' })
  t.equal(first.match(/rate 0.5$/gm)?.length, 2, "both hosts have the shell's variable")
  const resumed = await train('--resume runs/first --steps 6')
  t.match(resumed, /rate 0.5$/m, 'and the run keeps it')
  const drawn = (text: string) => new Set(text.match(/drawn \S+ \S+/g))
  t.equal(drawn(first + resumed).size, 1, 'a run has one seed, on all hosts and after a resume')
  const { drawnSeed } = JSON.parse(a!.read('project/runs/first/config.json')).spec
  t.match(first, await a!.output([python, '-c', `import random; print("drawn", random.Random(${drawnSeed}).random(), end="")`]))
  for (const name of ['progress.txt', 'table.csv'])
    t.equal(a!.read(`project/${name}`), 'step\n1\n2\n3\n4\n5\n6\n', `${name} has the rows of both jobs`)

  const second = await train('train.py --trainers 2')
  t.equal(drawn(first + second).size, 2, 'the next run has another seed')
  t.same(second.match(/found .*/g), Array(2).fill('found [2000000, 3] True [] False'))
  t.notMatch(second, /has looked for .* pass --share|has listed/)

  const { text } = await a!.run('mesh train --threads 1 --trainers 2 train.py -- native', { cwd: 'project' })
  t.match(text, /cannot load the model graph.onnx.* pass --share graph.onnx/)
})

t.test("a node without the project's editable installation imports the submitted package", { skip }, async t => {
  const network = new Network(t, { python })
  const [a, b] = ['a', 'b'].map(name => network.addHost(name))
  const flat = '[tool.setuptools]\npackage-dir = { found = "lib/found" }\npackages = ["found"]\n'
  a!.write({
    'project/pyproject.toml': '[project]\nname = "lab"\nversion = "1"\n',
    'project/src/lab/__init__.py': 'VERSION = "submitted"\n',
    'project/tools/pyproject.toml': `[project]\nname = "lab-tools"\nversion = "1"\n${flat}`,
    'project/tools/lib/found/__init__.py': 'VERSION = "finder"\n',
    'project/show.py': 'import lab, found, socket\nprint("imported", lab.VERSION, found.VERSION, "on", socket.gethostname())\n',
    'project/train.py': `import show\n${SCRIPT}`
  })
  await a!.output(`${python} -m pip install --user --no-build-isolation --no-index -e . -e tools`, { cwd: 'project' })
  await startMesh([a!, b!], ['--python', '--allow-requirements'])
  const check = async (command: string, version = 'submitted') => {
    const { code, text } = await a!.run(`mesh ${command} --all-trainers`, { cwd: 'project' })
    t.equal(code, 0, code === 0 ? command : text)
    t.match(text, `imported ${version} finder on b`)
    t.notMatch(text, /other Python packages|other code|Traceback/)
  }

  await check('train train.py --threads 1 --exclude a --steps 2 --out runs/first')
  await check('run show.py --nnodes 2')
  a!.write({ 'project/src/lab/__init__.py': 'VERSION = "today"\n' })
  await check('train --resume runs/first --threads 1 --exclude a --steps 3')
  await check('train --resume runs/first --threads 1 --exclude a --steps 4 --requirements auto')
  // The run's requirements now have the earlier package, but the command names the present code.
  await check('train train.py --resume runs/first --threads 1 --exclude a --steps 5', 'today')
})

t.test('a machine stays out if its script finds other files than the user has', { skip }, async t => {
  const network = new Network(t, { python })
  const [a, b] = ['a', 'b'].map(name => network.addHost(name))
  await startMesh([a!, b!], ['--python'])
  const top = `import glob, os, sys
if "labels" in sys.argv:
    open("data/labels.txt").read()
if "settings" in sys.argv and os.path.exists("local.json"):
    print("has settings")
if "list" in sys.argv:
    os.makedirs("saved", exist_ok=True)
    glob.glob("saved/*.pt")
if "outside" in sys.argv:
    open(os.path.expanduser("~/started.txt"), "w").write("a new file outside the project")
if not os.path.exists("download.txt"):
    open("download.txt", "w").write("the same")
`
  const end = `import pathlib, shutil
if "asks" in sys.argv and pathlib.Path("local.json").exists():
    print("has settings")
if "loads" in sys.argv:
    torch.load("saved/last.pt")
if "replaces" in sys.argv:
    shutil.copy("table.csv", pathlib.Path("local.json").resolve())
`
  const ignored = { 'data/labels.txt': '0 1 1', 'local.json': '{}', 'saved/last.pt': 'weights', 'download.txt': 'the same' }
  const project = {
    ...ignored,
    '.gitignore': 'data\nlocal.json\nsaved\ndownload.txt\n',
    'train.py': top + SCRIPT.split('os.makedirs')[0] + end
  }
  a!.write(Object.fromEntries(Object.entries(project).map(([path, content]) => [`project/${path}`, content])))
  b!.write({ 'project/data/labels.txt': '0 1 0' })
  const train = (flags: string) => a!.run(`mesh train train.py --threads 1 ${flags}`, { cwd: 'project' })

  const beside = await train('--trainers 2 -- labels')
  t.match(beside, { code: /[12]/, text: /uses data\/labels.txt, .* pass --share data\/labels.txt/ })
  const without = await train('--exclude a -- labels settings list outside')
  t.match(without, { code: /[12]/, text: /pass --share local.json --share data\/labels.txt --share saved\/last.pt,/ })
  b!.write({ 'project/data/labels.txt': '0 1 1' })
  t.match(await train('--exclude a --share local.json --share saved -- labels settings list'), { code: 0, text: /^has settings$/m })
  t.match(
    await train('--exclude a -- asks'),
    { code: /[12]/, text: /uses local.json, .* pass --share local.json/ },
    'a later look stops it'
  )
  t.match(await train('--exclude a -- loads'), { code: /[12]/, text: /uses saved\/last.pt, .* pass --share saved\/last.pt/ })
  t.match(await train('--exclude a -- replaces'), { code: 0 }, 'a script needs no file that it only replaces')
})

t.test('a job without the submitter clears and numbers its folders as plain Python does, or stops', { skip }, async t => {
  const network = new Network(t, { python })
  const [a, b] = ['a', 'b'].map(name => network.addHost(name))
  await startMesh([a!, b!], ['--python'])
  const top = `import glob, os, shutil, sqlite3, sys
if "clears" in sys.argv:
    if os.path.exists("plots"):
        shutil.rmtree("plots")
    if not os.path.exists("saved"):
        os.makedirs("saved")
    os.makedirs(f"saved/try{len(glob.glob('saved/try*'))}/new")
`
  const end = `if "counts" in sys.argv:
    try:
        with sqlite3.connect("study.db") as database:
            database.execute("insert into trials values (2)")
            print("trials", database.execute("select count(*) from trials").fetchone()[0])
    except Exception:
        pass
if "labtools" in sys.argv:
    print("factor", labtools.FACTOR)
`
  const imports = 'import tqdm\nif "labtools" in sys.argv:\n    import labtools\n'
  a!.write({
    'project/.gitignore': 'plots\nsaved\n*.db\n',
    'project/plots/deep/old.png': 'old',
    'project/saved/try0/last.pt': 'weights',
    'project/train.py': top + imports + SCRIPT.split('os.makedirs')[0] + end
  })
  const create = 'import sqlite3; sqlite3.connect("study.db").execute("create table trials as select 1")'
  await a!.output([python, '-c', create], { cwd: 'project' })
  for (const [index, host] of [a!, b!].entries()) await installVersions(host, index + 1)
  const train = (flags: string) => a!.run(`mesh train train.py --threads 1 --exclude a ${flags}`, { cwd: 'project' })

  t.match(await train('--out runs/first -- clears'), { code: 0 }, 'and another version of a progress bar does not matter')
  t.same(
    ['plots', 'runs/first/replaced-files/plots/deep/old.png', 'saved/try0/last.pt', 'saved/try0/new', 'saved/try1/new'].map(path =>
      existsSync(a!.path(`project/${path}`))
    ),
    [false, true, true, false, true]
  )
  t.match(await train('-- counts'), { code: /[12]/, text: /uses study.db, .* pass --share study.db/ }, 'though the script hides the error')
  t.match(await train('--share study.db -- counts'), { code: 0, text: /^trials 2$/m })
  t.match(await train('-- labtools'), {
    code: /[12]/,
    text: /labtools is 2.0 instead of 1.0, .* --requirements auto, or pass --accept-diff/
  })
  t.match(await train('--accept-differences -- labtools'), { code: 0, text: /^factor 1$/m })
})

const READER = `import os, pathlib, sys, torch, gradmesh

class Labels(torch.utils.data.Dataset):
    def __len__(self):
        return 64

    def __getitem__(self, index):
        return torch.tensor([float(open(f"data/{index}.txt").read()) if "labels" in sys.argv else 1.0])

if "large" in sys.argv:
    open("data/large.bin", "rb").read()
if "settings" in sys.argv:
    found = next((folder / ".env" for folder in pathlib.Path(__file__).parents if os.path.isfile(folder / ".env")), None)
    print("decay", found and found.read_text().removeprefix("DECAY" + "="))
model = torch.nn.Linear(1, 1)
optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
job = gradmesh.attach(model, optimizer)
for epoch in job.epochs(1):
    for step in job.steps(torch.utils.data.DataLoader(Labels(), 4, num_workers=1)):
        for x in step:
            model(x).square().mean().backward()
        optimizer.step()
        optimizer.zero_grad()
`

t.test('a job compares the files that its script reads late, through a link, above the project, or after a resume', { skip }, async t => {
  const network = new Network(t, { python })
  const [a, b] = ['a', 'b'].map(name => network.addHost(name))
  await startMesh([a!, b!], ['--python'])
  const labels = Object.fromEntries(Array.from({ length: 64 }, (_, i) => [`project/data/${i}.txt`, '1']))
  const large = (last: string) => ({ 'project/data/large.bin': `${'0'.repeat(40e6)}${last}` })
  a!.write({ ...labels, ...large('0'), 'project/.gitignore': 'data\n', 'project/train.py': READER, '.env': 'DECAY=0.5' })
  b!.write({ ...labels, ...large('0') })
  const train = (flags: string) => a!.run(`mesh train --threads 1 ${flags}`, { cwd: 'project' })

  t.match(await train('train.py --trainers 2 --steps 2 --out runs/first -- labels large'), { code: 0 }, 'equal copies take part')
  // Either host may get the first half of a batch.
  b!.write({ 'project/data/61.txt': '0', 'project/data/62.txt': '0' })
  const late = { code: /[12]/, text: /failed.*the script uses data\/6[12].txt, of which this machine has another copy; pass --share data/ }
  t.match(await train('train.py --trainers 2 -- labels'), late)
  t.match(await train('--resume runs/first --exclude a --trainers 1 --steps 16'), late)
  b!.write(large('1'))
  t.match(await train('train.py --trainers 2 -- large'), { code: /[12]/, text: /uses data\/large.bin, .* pass --share data\/large.bin/ })
  const settings = { code: /[12]/, text: /takes DECAY from ..\/.env .* pass --env DECAY=VALUE/ }
  t.match(await train('train.py --exclude a -- settings'), settings)
})

t.test("mesh run stops if a rank lacks the user's settings, or computes with other packages", { skip }, async t => {
  const network = new Network(t, { python })
  const [a, b] = ['a', 'b'].map(name => network.addHost(name))
  await startMesh([a!, b!], ['--python'])
  const script = `import os, sys, torch, tqdm
rank = os.environ["RANK"]
if "labtools" in sys.argv:
    import labtools
if "settings" in sys.argv and os.path.isfile(".env"):
    decay = open(".env").read().removeprefix("DECAY" + "=")
torch.ones(1, requires_grad=True).backward()
`
  a!.write({ 'project/train.py': script, 'project/.env': 'DECAY=0.5' })
  for (const [index, host] of [a!, b!].entries()) await installVersions(host, index + 1)
  const run = (flags: string) => a!.run(`mesh run train.py --nnodes 2 ${flags}`, { cwd: 'project' })

  t.match(await run('-- settings'), { code: /[12]/, text: /failed: on b.* takes DECAY from .env .* pass --env DECAY=VALUE/ })
  t.match(await run('--env DECAY=0.5 -- settings'), { code: 0 }, 'and another version of a progress bar does not matter')
  t.match(await run('-- labtools'), { code: /[12]/, text: /failed: on b.* labtools is 2.0 instead of 1.0; .* --accept-differences/ })
  t.match(await run('--accept-differences -- labtools'), { code: 0 })
})
