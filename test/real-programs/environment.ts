// A virtual environment, and the runs of plain Python in it. Both are kept until their inputs change.
import { execFile, execFileSync } from 'node:child_process'
import { cpSync, existsSync, globSync, mkdirSync, readdirSync, readFileSync, rmSync, symlinkSync, writeFileSync } from 'node:fs'
import { join } from 'node:path'
import { promisify } from 'node:util'
import type { OriginalReport } from '../../cli/verify/original.ts'
import { observe, type Step } from './observer.ts'
import { commandsOf, type EnvironmentName, filesOf, type Program } from './programs.ts'

export const VARIABLES = {
  OMP_NUM_THREADS: '1',
  HF_HUB_OFFLINE: '1',
  HF_HUB_DISABLE_TELEMETRY: '1',
  LIGHTLY_DID_VERSION_CHECK: 'True',
  // Several of the libraries cannot load their own checkpoints without it.
  TORCH_FORCE_NO_WEIGHTS_ONLY_LOAD: '1'
}

/** The libraries would import these packages of GRADMESH_PYTHON if they found them, although their versions need not fit. */
const UNSHARED = /^(torchao|bitsandbytes|keras|kernels|librosa|transformers|peft|trl|diffusers|sentence_transformers|datasets|timm)\b/

export interface StockRun {
  /** The project before and after the run. */
  project: string
  results: string
  steps: Step[]
}

const source = (path: string) => join(import.meta.dirname, path)

export class Environment {
  readonly python: string
  readonly #name: EnvironmentName
  readonly #folder: string
  readonly #prefix: string
  readonly #requirements: string
  readonly #stockRuns = new Map<Program, Promise<StockRun>>()

  constructor(folder: string, name: EnvironmentName) {
    this.#name = name
    this.#folder = folder
    this.#prefix = join(folder, 'environments', name)
    this.#requirements = name === 'base' ? '' : readFileSync(source(`requirements/${name}.txt`), 'utf8')
    this.python = join(this.#prefix, 'bin/python')
  }

  async install(basePython: string): Promise<void> {
    await build(this.#prefix, this.#requirements, async () => {
      const flags = this.#name === 'base' ? ['--system-site-packages'] : []
      execFileSync(basePython, ['-m', 'venv', '--without-pip', ...flags, this.#prefix])
      if (this.#name === 'base') return
      const lists = ['--excludes', source('requirements/excluded.txt'), '--requirements', source(`requirements/${this.#name}.txt`)]
      execFileSync('uv', ['pip', 'install', '--quiet', '--python', this.python, ...lists])
      linkMissingPackages(execFileSync(basePython, ['-c', 'import sys; print(sys.prefix)'], { encoding: 'utf8' }).trim(), this.#prefix)
      if (this.#name === 'transformers-5') this.#addTorchaudio()
    })
    cpSync(source('python/sitecustomize.py'), join(packagesOf(this.#prefix), 'sitecustomize.py'))
  }

  /** LLaMA-Factory imports it, and PyPI's build needs CUDA. */
  #addTorchaudio(): void {
    const prefix = join(this.#prefix, 'audio')
    const flags = ['--yes', '--quiet', '--override-channels', '--channel', 'conda-forge', '--no-deps', '--prefix', prefix]
    execFileSync('micromamba', ['create', ...flags, 'torchaudio=2.10=cpu*py314*'])
    linkMissingPackages(prefix, this.#prefix)
  }

  /** It also compiles the libraries' bytecode, which the user of a host cannot store. */
  runStock(program: Program): Promise<StockRun> {
    if (!this.#stockRuns.has(program)) this.#stockRuns.set(program, this.#runStock(program))
    return this.#stockRuns.get(program)!
  }

  async #runStock(program: Program): Promise<StockRun> {
    const folder = join(this.#folder, 'stock', program.name)
    const [project, results, steps] = [join(folder, 'project'), join(folder, 'results'), join(folder, 'steps.json')]
    const files = filesOf(program)
    const { stock } = commandsOf(program)
    await build(folder, JSON.stringify([this.#requirements, files, stock]), async () => {
      await this.#writeProject(project, files)
      cpSync(project, results, { recursive: true })
      const socket = join(folder, 'observer')
      const observer = observe(socket)
      await this.#run(stock.split(' '), results, { OBSERVER_SOCKET: socket }).finally(observer.close)
      writeFileSync(steps, JSON.stringify(observer.steps))
    })
    return { project, results, steps: JSON.parse(readFileSync(steps, 'utf8')) }
  }

  async #writeProject(project: string, files: Record<string, string>): Promise<void> {
    mkdirSync(project, { recursive: true })
    if ('tiny.py' in files) cpSync(await this.#tinyModels(files['tiny.py']), project, { recursive: true })
    for (const [name, text] of Object.entries(files)) writeFileSync(join(project, name), text)
  }

  /** Returns what `mesh verify` finds when it compares a program with itself under stock PyTorch, and with a form that has a mistake. */
  async verify(program: Program): Promise<[OriginalReport, OriginalReport]> {
    const project = join(this.#folder, 'verified', program.name)
    rmSync(project, { recursive: true, force: true })
    await this.#writeProject(project, filesOf(program))
    const variables = { PYTHONPATH: [source('../../python'), source('../../python/tests')].join(':') }
    const output = await this.#run(['python', source('python/verification.py')], project, variables)
    return JSON.parse(output.trim().split('\n').at(-1)!)
  }

  /** Returns the Euclidean distance between the weights that two runs have saved, and the tensor that adds most to it. */
  async distance(pattern: string, folders: [string, string]): Promise<{ distance: number; tensor: string }> {
    const files = folders.map(folder => onlyMatch(folder, pattern))
    const [distance, tensor] = (await this.#run(['python', source('python/distance.py'), ...files], this.#folder)).split('\n')
    return { distance: Number(distance), tensor }
  }

  async #tinyModels(script: string): Promise<string> {
    const folder = join(this.#folder, 'models', this.#name)
    await build(folder, this.#requirements + script, () => this.#run(['python', '-c', script], folder))
    return folder
  }

  async #run(command: string[], cwd: string, variables = {}): Promise<string> {
    const env = { ...VARIABLES, ...variables, PATH: `${this.#prefix}/bin:/usr/bin:/bin`, HOME: join(this.#folder, 'home'), LANG: 'C.UTF-8' }
    return (await promisify(execFile)('unshare', ['--net', ...command], { cwd, env })).stdout
  }
}

/** Fills a folder anew, unless it has been completed from the same inputs. */
async function build(folder: string, inputs: string, fill: () => Promise<unknown>): Promise<void> {
  const stamp = `${folder}.inputs`
  if (existsSync(stamp) && readFileSync(stamp, 'utf8') === inputs) return
  for (const path of [stamp, folder]) rmSync(path, { recursive: true, force: true })
  mkdirSync(folder, { recursive: true })
  await fill()
  writeFileSync(stamp, inputs)
}

function linkMissingPackages(fromPrefix: string, toPrefix: string): void {
  const [from, to] = [packagesOf(fromPrefix), packagesOf(toPrefix)]
  const withoutVersion = (name: string) => name.toLowerCase().replace(/-.*/, '-')
  const present = new Set(readdirSync(to).map(withoutVersion))
  for (const name of readdirSync(from))
    if (!present.has(withoutVersion(name)) && !UNSHARED.test(name) && name !== '__pycache__') symlinkSync(join(from, name), join(to, name))
}

function packagesOf(prefix: string): string {
  return onlyMatch(prefix, 'lib/python3.??/site-packages')
}

function onlyMatch(folder: string, pattern: string): string {
  const paths = globSync(pattern, { cwd: folder })
  if (paths.length !== 1) throw new Error(`${paths.length} paths in ${folder} match ${pattern}`)
  return join(folder, paths[0])
}
