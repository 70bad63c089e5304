// Changes each thing that a process reads before or during its imports, after a spare has done them, and compares the job with a cold start.
import { mkdirSync, mkdtempSync, readdirSync, readFileSync, realpathSync, rmSync, statSync, utimesSync, writeFileSync } from 'node:fs'
import { tmpdir } from 'node:os'
import { dirname, join, relative } from 'node:path'
import t, { type Test } from 'tap'
import { createRng, silentLogger, systemClock } from '../../../../common/index.ts'
import type { SpareRecipe, SpareSource } from '../../../../jobs/python/index.ts'
import { Spares } from '../../../../jobs/python/spares.ts'
import { type LaunchInit, launch } from '../../../../training/engines/pytorch/launch.ts'
import { until } from '../../../processes/cluster.ts'
import { testSeed } from '../../../seed.ts'
import { findPython } from '../../support/programs.ts'

const { path: python, skip } = findPython('torch')
const base = realpathSync(mkdtempSync(join(tmpdir(), 'gradmesh-warm-')))
t.teardown(() => rmSync(base, { recursive: true }))
const [machine, place] = [join(base, 'machine'), join(base, 'place')]
const project = join(place, 'root/srv/ada/project')

/** An installed package that keeps all that it can learn while it is imported. */
const LIBRARY = `import __main__, importlib.metadata, importlib.util, os, pathlib, random, sys, tempfile, warnings
import numpy, torch
from torch.serialization import save
import dependency

here = pathlib.Path(__file__).parent
optional = lambda path: open(path).read() if os.path.exists(path) else None
SEEN = dict(
    source="first", dependency=dependency.VALUE, data=(here / "data.txt").read_text(), plugins=sorted(os.listdir(here / "plugins")),
    variable=os.environ.get("COLOUR"), home=optional(os.path.expanduser("~/.libraryrc")), local=optional("library.ini"),
    has_extra=importlib.util.find_spec("extra") is not None, version=importlib.metadata.version("library"),
    entry_points=[entry.name for entry in importlib.metadata.entry_points(group="library")], from_pth=os.environ.get("FROM_PTH"),
    draws=[random.random(), numpy.random.rand(), torch.rand(1).item()], threads=torch.get_num_threads(),
    deterministic=torch.are_deterministic_algorithms_enabled(), cwd=os.getcwd(), script=[sys.argv[0], __main__.__file__],
)
main, arguments, scratch = __main__, sys.argv, pathlib.Path(tempfile.gettempdir(), "library.txt")
scratch.write_text("scratch")
os.environ["SET_BY_IMPORT"] = "1"
print("the library is loading")
warnings.warn("the library is old")
`
const BODY = `
import json, os, random, sys, tempfile, torch, library
weights = torch.randn(4, requires_grad=True)
for _ in range(3):
    (weights * torch.randn(4) - random.random()).square().sum().backward()
    weights.data -= 0.1 * weights.grad
library.save(weights, "weights.pt")
seen = dict(
    library.SEEN, weights=weights.tolist(), is_main=library.main is sys.modules["__main__"], arguments=list(library.arguments),
    scratch=[library.scratch.read_text(), os.path.samefile(library.scratch.parent, tempfile.gettempdir())], path=sys.path,
    environment=dict(sorted(os.environ.items())), other=getattr(sys.modules.get("other"), "SEEN", None),
    first=[name for name in sys.modules if name in ("library", "other", "local")], umask=os.umask(0o22), signals=sys.stdin.read(),
)
json.dump(seen, open("seen.json", "w"))
sys.exit("the end")
`

/** The files of the machine and of the project, and the settings of the job. */
interface World {
  machine: Record<string, string>
  project: Record<string, string>
  env: Record<string, string>
  job: {
    owner: string
    file: string
    seed: number
    drawnSeed?: number
    threads: number
    deterministic: boolean
    args: string[]
    memory?: number
  }
}

function firstWorld(): World {
  return {
    machine: {
      'site-packages/library/__init__.py': LIBRARY,
      'site-packages/library/data.txt': 'first',
      'site-packages/library/plugins/a': '',
      'site-packages/library-1.0.dist-info/METADATA': 'Name: library\nVersion: 1.0\n',
      'site-packages/library-1.0.dist-info/RECORD': 'library/__init__.py,,\nother.py,,\ndependency.py,,\n',
      'site-packages/dependency.py': 'VALUE = 1',
      'site-packages/other.py': 'SEEN = "other"',
      'site-packages/usercustomize.py': `import site; site.addsitedir(${JSON.stringify(join(machine, 'site-packages'))})`,
      'site-packages/editable.pth': `${join(machine, 'checkout')}\n`,
      'checkout/editable.py': 'open(__import__("os").path.expanduser("~/imports"), "a").write("once")',
      'home/.profile': ''
    },
    project: { 'train.py': `"""A script."""\nimport library\nimport other\nRATE = float(1)${BODY}` },
    env: { PYTHONPATH: join(machine, 'site-packages'), HOME: join(machine, 'home'), COLOUR: 'red', PYTHONDONTWRITEBYTECODE: '1' },
    job: { owner: 'ada', file: 'train.py', seed: 1, threads: 1, deterministic: false, args: ['a'] }
  }
}

const edit = (files: Record<string, string>, path: string, from: string, to: string) =>
  void Object.assign(files, { [path]: files[path]!.replace(from, to) })
const onMachine = (path: string, text: string) => (world: World) => void Object.assign(world.machine, { [path]: text })
const inProject = (path: string, text: string) => (world: World) => void Object.assign(world.project, { [path]: text })
const inScript = (from: string, to: string) => (world: World) => edit(world.project, 'train.py', from, to)
const ofJob = (job: Partial<World['job']>) => (world: World) => void Object.assign(world.job, job)

type Change = (world: World) => void
/** These leave the start warm. */
const HARMLESS: Record<string, Change> = {
  'the script below its imports': inScript('0.1 *', '0.2 *'),
  'the arguments': ofJob({ args: ['b', 'c'] }),
  'one more import': inScript('RATE', 'import colorsys\nRATE'),
  'a folder with the name of a package': inProject('other/notes.txt', ''),
  'a file that no import has read': onMachine('home/notes.txt', '')
}
/** Each of these changes what a cold start sees. */
const HARMFUL: Record<string, Change> = {
  "a package's source, at the same size and time": world => edit(world.machine, 'site-packages/library/__init__.py', '"first"', '"later"'),
  "a package's data": onMachine('site-packages/library/data.txt', 'later'),
  'a folder that a package lists': onMachine('site-packages/library/plugins/b', ''),
  "a package's metadata": onMachine('site-packages/library-1.0.dist-info/METADATA', 'Name: library\nVersion: 1.1\n'),
  'a dependency': onMachine('site-packages/dependency.py', 'VALUE = 2'),
  'a newly installed package': onMachine('site-packages/extra.py', ''),
  'a path file': world => edit(world.machine, 'site-packages/editable.pth', '\n', '\nimport os; os.environ["FROM_PTH"] = "1"\n'),
  'new settings in the home folder': onMachine('home/.libraryrc', 'x'),
  'new settings in the project': inProject('library.ini', 'x'),
  'a module of the project that hides an indirect import': inProject('dependency.py', 'VALUE = 3'),
  'a module of the project that hides a leading import': inProject('other.py', 'SEEN = "mine"'),
  'a folder of the project that a package looks for': inProject('extra/notes.txt', ''),
  'a plug-in in the project': inProject('mine.egg-info/entry_points.txt', '[library]\nmine = mine\n'),
  'the order of the imports': inScript('import library\nimport other', 'import other\nimport library'),
  'a statement before the imports': inScript('import library', 'import os; os.environ["COLOUR"] = "blue"\nimport library'),
  'a module of the project before the imports': world => {
    world.project['local.py'] = 'import os\nos.environ["COLOUR"] = "blue"'
    inScript('import library', 'import local\nimport library')(world)
  },
  'a variable': world => void Object.assign(world.env, { COLOUR: 'green' }),
  'the visible devices': world => void Object.assign(world.env, { CUDA_VISIBLE_DEVICES: '7' }),
  'the seed': ofJob({ seed: 2 }),
  'the threads': ofJob({ threads: 2 }),
  '--deterministic': ofJob({ deterministic: true })
}
/** Imports that a spare must leave to the job, with its reason. */
const UNFIT: [RegExp, string][] = [
  [/depends on the job/, 'import sys; SEEN = sys.argv[1:]'],
  [/depends on the job/, 'from gradmesh_engine.interface import is_on_trainer; SEEN = is_on_trainer()'],
  [/reads \. in the project/, 'import os; SEEN = sorted(os.listdir())'],
  [/writes log\.txt in the project/, 'SEEN = open("log.txt", "a").write("imported\\n")'],
  [/needs editable, which is not from a released package/, 'import editable'],
  [/starts a thread/, 'import threading, time; threading.Thread(target=time.sleep, args=(600,), daemon=True).start()'],
  [/redirects the output/, 'import os; kept = os.dup(1)'],
  [/uses the GPU/, 'import torch\ntry: torch.cuda.init()\nexcept Exception: pass']
]

/** Writes only what differs. An edited file keeps its time, as after `cp -p`. */
function write(folder: string, files: Record<string, string>): void {
  for (const [name, text] of Object.entries(files)) {
    const path = join(folder, name)
    const before = statSync(path, { throwIfNoEntry: false })
    if (before !== undefined && readFileSync(path, 'utf8') === text) continue
    mkdirSync(dirname(path), { recursive: true })
    writeFileSync(path, text)
    if (before !== undefined) utimesSync(path, before.atime, before.mtime)
  }
}

function resetMachine(world: World): void {
  rmSync(machine, { recursive: true, force: true })
  write(machine, world.machine)
}

function filesBelow(folder: string): Record<string, string> {
  const files = readdirSync(folder, { recursive: true, withFileTypes: true }).filter(entry => entry.isFile())
  const paths = files.map(({ parentPath, name }) => join(parentPath, name))
  return Object.fromEntries(paths.map(path => [relative(folder, path), readFileSync(path, 'latin1')]))
}

/** Runs a job in a new private folder. Returns what it has printed and written, and the node's line about its start. */
async function run(world: World, source?: Omit<SpareSource, 'log'>) {
  const { file, seed, drawnSeed, threads, deterministic, args, memory } = world.job
  const code = join(base, 'job/code.json')
  write(machine, world.machine)
  write(project, world.project)
  write(base, { 'job/code.json': JSON.stringify({ version: 1, file, builder: '', origin: '/srv/ada/project', project: '', files: [] }) })
  const lines: string[] = []
  const starts: string[] = []
  const spares = source && { ...source, log: (_: string, line: string) => void starts.push(line) }
  const folders = { cwd: project, journal: join(place, 'journal') } as LaunchInit['folders']
  const init = { python, env: world.env, folder: join(base, 'job'), memory, code, folders, spares, threads, deterministic, provider: 'cpu' }
  const failure = await launch(
    { ...init, agree: async (_, value) => ({ value, isFirst: true }), log: (_, more) => void lines.push(...more) },
    { mode: 'train', seed, drawnSeed, scriptArgs: args }
  ).catch(error => error.message)
  const files = filesBelow(place)
  rmSync(place, { recursive: true })
  // The record of a write outside the project has the time of day.
  const records = files['journal']?.split('\0')
  // A warm start repeats the failed searches of its imports before it opens the script.
  const written = records
    ?.map(record => record.replace(/^outside [\d.]+/, 'outside'))
    .sort((a, b) => Number(a.startsWith('missed')) - Number(b.startsWith('missed')))
  const output = lines.sort()
  return {
    start: starts.join(),
    result: { failure, output, files: { ...files, journal: written }, home: filesBelow(join(machine, 'home')) }
  }
}

async function recipeOf(world: World) {
  const recipes: SpareRecipe[] = []
  resetMachine(world)
  const { result } = await run(world, { take: async () => ({}), prepare: recipe => void recipes.push(recipe) })
  return { recipe: recipes[0]!, result }
}

/** Starts a spare in one world, and runs a job in another. */
async function afterSpare(t: Test, recipe: SpareRecipe, before: World, after: World) {
  const logger = { ...silentLogger, info: (line: string) => void t.fail(line) }
  const spares = new Spares({ clock: systemClock, logger, stopping: new AbortController().signal, memory: () => PLENTY })
  t.teardown(() => spares.close())
  resetMachine(before)
  spares.prepare('cpu:0', before.job.owner, recipe)
  spares.release('cpu:0')
  spares.expect('cpu:0', before.job.owner)
  // The node itself compares the settings, so such a spare need not finish.
  if (JSON.stringify([before.env, { ...before.job, args: [] }]) === JSON.stringify([after.env, { ...after.job, args: [] }]))
    await until('the spare to be ready', async () => (await spares.status())[0]?.state !== 'importing', 120_000)
  return await run(after, { take: key => spares.take('cpu:0', after.job.owner, key), prepare() {} })
}

async function cold(world: World) {
  resetMachine(world)
  return (await run(world)).result
}

function changed(...changes: Change[]): World {
  const world = firstWorld()
  for (const change of changes) change(world)
  return world
}

const PLENTY = { freeBytes: 2 ** 36, totalBytes: 2 ** 36 }
const first = skip ? undefined : await recipeOf(firstWorld())
const seenIn = ({ files }: { files: Record<string, unknown> }) => files['root/srv/ada/project/seen.json']

t.test('an unchanged job starts warm, with the same bits, files and output', { skip }, async t => {
  t.equal(first!.result.failure, 'train.py: the end')
  t.same(first!.recipe.imports, ['import library', 'import other'])
  const { start, result } = await afterSpare(t, first!.recipe, firstWorld(), firstWorld())
  t.equal(start, "warm start: a spare process had loaded the script's first 2 imports")
  t.strictSame(result, first!.result)
})

t.test('it stays warm after changes that no import can notice', { skip }, async t => {
  const world = changed(...Object.values(HARMLESS))
  const { start, result } = await afterSpare(t, first!.recipe, firstWorld(), world)
  t.match(start, /^warm start/)
  t.not(seenIn(result), seenIn(first!.result))
  t.strictSame(result, await cold(world))
})

for (const [draw, expected] of [
  ['random.getrandbits(24) * 0', /first 2 imports$/],
  ['random.randint(0, 2)', /'import library' uses random numbers/],
  ['torch.rand(1).item()', /'import library' uses random numbers/]
] as const) {
  t.test(`a job with a new seed has the numbers of a cold start if an import draws ${draw}`, { skip }, async t => {
    const draws = onMachine('site-packages/library/__init__.py', LIBRARY.replace(/draws=\[.*?\],/, `draws=${draw},`))
    const [before, after] = [5, 6].map(drawnSeed => changed(draws, ofJob({ drawnSeed }))) as [World, World]
    const earlier = await recipeOf(before)
    const { start, result } = await afterSpare(t, earlier.recipe, after, after)
    t.match(start, expected)
    t.not(seenIn(result), seenIn(earlier.result))
    t.strictSame(result, await cold(after))
  })
}

const seed = testSeed()
const rng = createRng(`warm/${seed}`)
for (const [name, change] of Object.entries(HARMFUL)) {
  t.test(`it starts cold after a change of ${name}`, { skip }, async t => {
    const alone = changed(change)
    const { start, result } = await afterSpare(t, first!.recipe, firstWorld(), alone)
    t.match(start, /^cold start, because (?!the spare process cannot)/)
    t.equal(result.failure, 'train.py: the end')
    t.not(seenIn(result), seenIn(first!.result), 'the change matters')
  })
}

for (let round = 0; round < 3; round++) {
  const names = Object.keys({ ...HARMLESS, ...HARMFUL }).filter(name => rng.float() < (name in HARMLESS ? 0.5 : 0.04))
  t.test(`it equals a cold start after changes of ${names.join('; ') || 'nothing'} (seed ${seed})`, { skip }, async t => {
    const world = changed(...names.map(name => HARMLESS[name] ?? HARMFUL[name]!))
    t.strictSame((await afterSpare(t, first!.recipe, firstWorld(), world)).result, await cold(world))
  })
}

for (const [reason, code] of UNFIT) {
  t.test(`a spare stops before an import that runs ${JSON.stringify(code)}`, { skip }, async t => {
    const world = changed(onMachine('site-packages/other.py', code))
    const { start, result } = await afterSpare(t, first!.recipe, world, world)
    t.match(start, /^warm start: .* first import, but no more, because 'import other' /)
    t.match(start, reason)
    t.equal(result.failure, 'train.py: the end')
    t.strictSame(result, await cold(world))
  })
}

t.test("another person's job gets no spare, and learns nothing about it", { skip }, async t => {
  t.equal((await afterSpare(t, first!.recipe, firstWorld(), changed(ofJob({ owner: 'bob' })))).start, '')
})

t.test("a warm process is held to the job's memory limit, and its crash is reported", { skip }, async t => {
  const limited = ofJob({ memory: 600e6 })
  const recipe = { ...first!.recipe, command: { ...first!.recipe.command, memory: 600e6 } }
  const endings: [string, RegExp][] = [
    ['import time; held = [b"x" * 10**7 for _ in range(70)]; time.sleep(600)', /used more than its 600 MB of memory/],
    ['import os; os.abort()', /ended \(SIGABRT\)/],
    ['import os; os._exit(3)', /ended \(exit code 3\)/]
  ]
  for (const [code, failure] of endings) {
    const { start, result } = await afterSpare(
      t,
      recipe,
      changed(limited),
      changed(limited, inScript('\nimport json', `\n${code}\nimport json`))
    )
    t.match(start, /^warm start/)
    t.match(result.failure, failure)
  }
})
