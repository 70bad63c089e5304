/**
 * Runs programs that really compute in plain Python, under torchrun with DistributedDataParallel and under `mesh train`, in turns. The last
 * two have two hosts with one thread each. The system `one-trainer` is `mesh train` on one host. Under `mesh train`, a second run after an
 * edit measures the warm start, unless `--cold-only` is given.
 *
 *   npm run bench -- script [--programs trainer,lora,lightning,resnet20,pretrained,tutorial,encoder,encoder-bf16,resnet18]
 *                           [--systems alone,torchrun,gradmesh,gradmesh-own-results,one-trainer,gradmesh-unsorted,alone-grouped,torchrun-grouped]
 *                           [--programs own-gpt,own-gpt-accumulating,own-resnet18,own-lora,own-mlp,own-simulated,narrow-gpt2,narrow-resnet50]
 *                           [--programs own-unet,own-lora-outside,own-encoder,own-bf16,own-bf16-long]
 *                           [--systems alone,torchrun,mesh-python,torchrun-grouped,torchrun-bf16-hook]
 *                           [--repeats 3] [--steps N] [--megabits N] [--model NAME] [--cold-only]
 *
 * It needs root, iproute2, nftables, and the programs' packages in GRADMESH_PYTHON. `pretrained` and the encoders download a model of 90 MB,
 * and `tutorial` one of 270 MB. `--model` names another one for them.
 */
import { execFileSync } from 'node:child_process'
import { join } from 'node:path'
import { parseArgs } from 'node:util'
import { networkUnavailable } from '../test/hosts/index.ts'
import { type Figures, type Measured, measure, median, type Setup, SYSTEMS, type System } from './script/measure.ts'

interface Program extends Pick<Setup, 'file' | 'steps'>, Partial<Pick<Setup, 'args' | 'flags' | 'megabits' | 'hosts'>> {
  model?: string
  /** Whether its samples have unequal lengths. Only such a program runs under the `PADDING_SYSTEMS`. */
  pads?: boolean
  /** Whether it saves checkpoints of its own. Only such a program runs under `gradmesh-own-results`. */
  saves?: boolean
}

const PADDING_SYSTEMS: System[] = ['gradmesh-unsorted', 'alone-grouped', 'torchrun-grouped']
const MINI_LM = 'sentence-transformers/all-MiniLM-L6-v2'
const ENCODER = { file: 'encoder.py', steps: 40, model: MINI_LM, megabits: 1000, pads: true }
/** The programs in these files have no port to `attach`, so they run only under the systems that are listed with them. */
const [OWN_LOOP, OWN_TUNING] = ['own_loop.py', 'own_fine_tuning.py']
const AUTOCAST = { file: OWN_TUNING, steps: 40, model: 'distilbert/distilbert-base-uncased', megabits: 1000 }
const OWN_SYSTEMS: Record<string, System[]> = {
  [OWN_LOOP]: ['alone', 'torchrun', 'mesh-python'],
  [OWN_TUNING]: ['alone', 'torchrun', 'mesh-python', 'torchrun-grouped', 'torchrun-bf16-hook']
}
const PROGRAMS: Record<string, Program> = {
  trainer: { file: 'many_tensors.py', steps: 80 },
  lora: { file: 'lora.py', steps: 40 },
  lightning: { file: 'convnext.py', steps: 80 },
  pretrained: { file: 'pretrained.py', steps: 12, model: MINI_LM, saves: true },
  tutorial: { file: 'tutorial.py', steps: 15, model: 'distilbert/distilbert-base-uncased', saves: true },
  encoder: ENCODER,
  'encoder-bf16': { ...ENCODER, args: ['bf16'] },
  resnet18: { file: 'resnet.py', steps: 40, flags: ['--local-batch-norm'], megabits: 1000 },
  'own-gpt': { file: OWN_LOOP, steps: 50, args: ['gpt'] },
  'own-gpt-accumulating': { file: OWN_LOOP, steps: 13, args: ['gpt-accumulating'] },
  'own-resnet18': { file: OWN_LOOP, steps: 60, args: ['resnet18'], flags: ['--local-batch-norm'] },
  'own-lora': { file: OWN_LOOP, steps: 30, args: ['lora'], model: 'distilbert/distilgpt2' },
  'own-unet': { file: OWN_LOOP, steps: 50, args: ['unet'] },
  'own-lora-outside': { file: OWN_LOOP, steps: 30, args: ['lora-outside'], model: 'distilbert/distilgpt2', megabits: 1000 },
  'own-encoder': { ...ENCODER, file: OWN_TUNING, args: ['unequal'] },
  'own-bf16': { ...AUTOCAST, args: ['bf16'] },
  'own-bf16-long': { ...AUTOCAST, args: ['bf16-long'] },
  'narrow-gpt2': { file: OWN_LOOP, steps: 400, args: ['narrow-gpt2'], flags: ['--trainers', '2'] },
  'narrow-resnet50': { file: OWN_LOOP, steps: 400, args: ['narrow-resnet50'], flags: ['--trainers', '2', '--local-batch-norm'] },
  'own-mlp': { file: OWN_LOOP, steps: 40_000, args: ['mlp'] },
  'own-simulated': { file: OWN_LOOP, steps: 60, args: ['simulated'], megabits: 100, hosts: 4 },
  mlp: { file: 'loop.py', steps: 300, args: ['mlp'] },
  lenet: { file: 'loop.py', steps: 200, args: ['lenet'] },
  resnet20: { file: 'loop.py', steps: 100, args: ['resnet20'] },
  gpt2: { file: 'loop.py', steps: 8, args: ['gpt2'] }
}
const ROWS: Record<keyof Figures, string> = {
  firstStepS: 'until the first step has ended, s',
  warmFirstStepS: 'the same from a warm start, s',
  stepMs: 'a step, ms',
  validationS: 'a validation, s',
  saveS: 'a save, s',
  endingS: 'the ending, s',
  wholeS: 'the whole command, s',
  warmWholeS: 'the same from a warm start, s',
  stepSentMB: 'sent in a step, MB',
  sentMB: 'sent in the whole command, MB',
  python: "CPU time for a step: the script's process, ms",
  trainer: 'the trainer, ms',
  node: 'the node, ms',
  command: 'the command, ms',
  eventLoops: 'of the last three: their event loops, ms',
  v8Threads: "V8's compilers and collectors, ms",
  otherThreads: 'their other threads, ms',
  memoryMB: 'peak memory, MB',
  scriptMemoryMB: "of that: the script's process, MB",
  writtenMB: 'written to the disks of all hosts, MB',
  diskMB: 'disk, MB',
  laterDiskMB: 'disk once the other node has the results, MB'
}
const COMPARISONS: [System, System][] = [
  ['gradmesh', 'torchrun'],
  ['gradmesh', 'alone'],
  ...PADDING_SYSTEMS.map((system): [System, System] => ['gradmesh', system]),
  ['gradmesh-own-results', 'torchrun'],
  ['gradmesh-own-results', 'alone'],
  ['mesh-python', 'torchrun'],
  ['mesh-python', 'alone'],
  ['mesh-python', 'torchrun-grouped'],
  ['mesh-python', 'torchrun-bf16-hook'],
  ['one-trainer', 'alone']
]
const MIN_STEPS = 5
const DOWNLOAD = `import huggingface_hub, sys
huggingface_hub.snapshot_download(sys.argv[1], local_dir=sys.argv[2], allow_patterns=["config.json", "model.safetensors", "tokenizer*"])`

const { values } = parseArgs({
  options: {
    programs: { type: 'string', default: 'trainer,lora,lightning,resnet20,pretrained,tutorial,encoder,encoder-bf16,resnet18' },
    systems: { type: 'string', default: Object.keys(SYSTEMS).join() },
    repeats: { type: 'string', default: '3' },
    steps: { type: 'string' },
    megabits: { type: 'string' },
    model: { type: 'string' },
    'cold-only': { type: 'boolean', default: false }
  }
})
const root = join(import.meta.dirname, '..')
const python = process.env['GRADMESH_PYTHON'] ?? refuse('set GRADMESH_PYTHON to a Python with PyTorch')

function refuse(message: string): never {
  console.error(message)
  process.exit(2)
}

function chosen<Name extends string>(flag: 'programs' | 'systems', known: Record<Name, unknown>): Name[] {
  const names = values[flag].split(',')
  const unknown = names.find(name => !Object.hasOwn(known, name))
  if (unknown !== undefined) refuse(`--${flag} has '${unknown}'; choose from ${Object.keys(known).join(', ')}`)
  return names as Name[]
}

function wholeNumber(flag: 'repeats' | 'steps' | 'megabits', least: number): number {
  const number = Number(values[flag])
  if (!Number.isInteger(number) || number < least) refuse(`--${flag} is '${values[flag]}'; give a whole number of at least ${least}`)
  return number
}

function download(model: string): string {
  const folder = join(root, 'build/models', model)
  execFileSync(python, ['-c', DOWNLOAD, model, folder], { env: { ...process.env, HF_HUB_DISABLE_TELEMETRY: '1' } })
  return folder
}

function report(program: string, runs: Map<System, Measured[]>): void {
  const systems = [...runs.keys()]
  const figure = (system: System, key: keyof Figures) => median(runs.get(system)!.flatMap(({ figures }) => figures[key] ?? []))
  const print = (cells: string[]) => console.log(`| ${cells.join(' | ')} |`)
  print([program, ...systems])
  print([program, ...systems].fill('---'))
  for (const [key, name] of Object.entries(ROWS) as [keyof Figures, string][]) {
    const cells = systems.map(system => figure(system, key)?.toFixed(1) ?? '')
    if (cells.some(cell => cell !== '')) print([name, ...cells])
  }
  console.log()
  for (const [ours, theirs] of COMPARISONS.filter(pair => pair.every(system => runs.has(system)))) {
    const speed = (key: keyof Figures) => (figure(theirs, key)! / figure(ours, key)!).toFixed(2)
    console.log(`speed of ${ours} over ${theirs}: ${speed('stepMs')} for a step, ${speed('wholeS')} for the whole command`)
    const multiple = (key: keyof Figures) => (figure(ours, key)! / figure(theirs, key)!).toFixed(2)
    if (ours === 'mesh-python') {
      if (theirs === 'alone') console.log(`  the script's process takes ${multiple('scriptMemoryMB')} times the memory`)
      continue
    }
    console.log(`  its ending takes ${multiple('endingS')} times as long, and it leaves ${multiple('diskMB')} times as much on the disk`)
    if (values['cold-only']) continue
    const warm = (key: keyof Figures, cold: keyof Figures) => figure(ours, key)! / (figure(theirs, key) ?? figure(theirs, cold)!)
    const [firstStep, whole] = [warm('warmFirstStepS', 'firstStepS'), warm('warmWholeS', 'wholeS')]
    console.log(
      `  from a warm start: ${(1 / whole).toFixed(2)} for the whole command, and ${firstStep.toFixed(2)} of the time until the first step`
    )
  }
  for (const ours of systems.filter(system => /^(gradmesh|mesh-python)/.test(system) && runs.has('torchrun'))) {
    const bytes = (key: keyof Figures) => (figure(ours, key)! / figure('torchrun', key)!).toFixed(2)
    console.log(`bytes of ${ours} over torchrun: ${bytes('stepSentMB')} for a step, ${bytes('sentMB')} for the whole command`)
  }
  for (const { verdict } of runs.get('gradmesh') ?? runs.get('mesh-python') ?? [])
    console.log(verdict ? `the job said "${verdict}"` : 'the job gave no verdict')
  console.log()
}

const [programs, systems] = [chosen('programs', PROGRAMS), chosen('systems', SYSTEMS)]
const repeats = wholeNumber('repeats', 1)
const givenMegabits = values.megabits === undefined ? undefined : wholeNumber('megabits', 1)
const givenSteps = values.steps === undefined ? undefined : wholeNumber('steps', MIN_STEPS)
const obstacle = networkUnavailable()
if (obstacle !== undefined) refuse(obstacle)
// An installed package has its bytecode, which a host's user cannot write into this clone.
execFileSync(python, ['-m', 'compileall', '-q', join(root, 'python/gradmesh'), join(root, 'python/gradmesh_engine')])

for (const name of programs) {
  const { file, steps, args = [], flags = [], megabits = 10_000, hosts = 2, model, pads, saves } = PROGRAMS[name]!
  const setup = {
    python,
    file,
    steps: givenSteps ?? steps,
    args,
    flags,
    hosts,
    megabits: givenMegabits ?? megabits,
    model: model && download(values.model ?? model),
    runsAgain: !values['cold-only']
  }
  const fitting = systems
    .filter(system => OWN_SYSTEMS[file]?.includes(system) ?? !['mesh-python', 'torchrun-bf16-hook'].includes(system))
    .filter(system => (pads || !PADDING_SYSTEMS.includes(system)) && (saves || system !== 'gradmesh-own-results'))
  const runs = new Map<System, Measured[]>(fitting.map(system => [system, []]))
  for (let i = 0; i < repeats; i++) for (const system of fitting) runs.get(system)!.push(await measure(system, setup))
  report(name, runs)
}
