/** Runs the processes of a script outside any job, for simulated trainers. */
import { mkdir, mkdtemp, rm } from 'node:fs/promises'
import { tmpdir } from 'node:os'
import { join } from 'node:path'
import { InvalidParametersError } from '../../../common/index.ts'
import type { BatchRange, DataBatch } from '../../../datasets/index.ts'
import { Journal, type Log, withLocalPaths } from '../../../files/projects/index.ts'
import { SCRIPT_FORMAT } from '../../checkpoint/earlier-scripts.ts'
import { createArenas, type TrainerArenas } from '../../engines/arenas.ts'
import type { Engine, EngineContext, ScriptFolders } from '../../engines/engine.ts'
import { pytorchEngine } from '../../engines/pytorch/definition.ts'
import { OwnDataLoader, ownDataset, scriptLoopOf, UNCHECKED_DATA } from '../../engines/pytorch/own-data.ts'
import type { ScriptLoop } from '../../engines/pytorch/schema.ts'
import { openProject } from '../../engines/pytorch/source.ts'
import type { CheckedScript } from '../../engines/script/description.ts'
import { checkSpec } from '../../job/records.ts'
import { checkScriptStrategy, withScriptLoop } from '../../job/script/spec.ts'
import { packUncheckedScript } from '../../job/script/submission.ts'
import { codeFileName } from '../../names/pytorch.ts'
import type { JobSpec, ResolvedSpec } from '../../spec/spec.ts'
import { strategyNamed } from '../../strategies/index.ts'
import { OptimizerStep } from '../run/optimizer-step.ts'

export interface ScriptInit {
  spec: Pick<JobSpec, 'model' | 'project' | 'scriptArgs' | 'seed' | 'strategy' | 'strategyOptions'>
  python: string
  /** Receives what the script prints. Without it, the last lines are part of an error's message. */
  log?: Log
  signal?: AbortSignal | undefined
}

interface ScriptProcess {
  engine: Engine
  step: OptimizerStep
}

export class OpenedScript {
  /** The process that has checked the script. It waits before its first step, and its arenas hold the initial state. */
  first!: ScriptProcess & { arenas: TrainerArenas }
  /** The samples of an epoch, of one step of all trainers, and of the whole run. */
  epochSamples = 0
  stepSamples = 0
  samples = 0
  warnings: string[] = []
  /** What decides the units in which `--balance` divides a step. */
  units: Partial<ScriptLoop> | undefined
  readonly #init: ScriptInit
  readonly #spec: ResolvedSpec
  readonly #folder: string
  readonly #loader: OwnDataLoader
  readonly #opened: Promise<Engine>[] = []
  readonly #agreed = new Map<string, unknown>()
  readonly #logged: Record<string, number>[] = []
  #folders: ScriptFolders | undefined
  #finalScore: NonNullable<Engine['script']>['finalScore']

  private constructor(init: ScriptInit, spec: ResolvedSpec, folder: string) {
    this.#init = init
    this.#spec = spec
    this.#folder = folder
    this.#loader = new OwnDataLoader(UNCHECKED_DATA, spec)
  }

  /** Runs a script up to its first step. @throws InvalidParametersError if it fails, or does not suit the strategy */
  static async open(init: ScriptInit): Promise<OpenedScript> {
    const spec = checkSpec({ ...init.spec, logEvery: 1 })
    checkScriptStrategy(spec)
    const script = new OpenedScript(init, spec, await mkdtemp(join(tmpdir(), 'gradmesh-simulation-')))
    try {
      await script.#check()
      return script
    } catch (error) {
      await script.close()
      throw error
    }
  }

  get signal(): AbortSignal | undefined {
    return this.#init.signal
  }

  get epochSteps(): number {
    return Math.ceil(this.epochSamples / this.stepSamples)
  }

  /** The name and the direction of what the script has passed to `job.score`, once it has ended. */
  get score(): { name: string; higherIsBetter: boolean } | undefined {
    return this.#finalScore && { name: this.#finalScore.name, higherIsBetter: this.#finalScore.higherIsBetter }
  }

  /** Starts one more process, whose engine is yet to be started with the state of another one. */
  openAnother(): Promise<ScriptProcess> {
    return this.#openProcess({ format: SCRIPT_FORMAT, signature: this.#agreed.get('signature') as string })
  }

  batch(range: BatchRange): Promise<DataBatch> {
    return this.#loader.batch(range)
  }

  /** Returns what the script has passed to `job.log` since the last call. */
  takeLogged(): Record<string, number>[] {
    return this.#logged.splice(0)
  }

  /** Returns the paths in the project that the script has opened for reading so far, whether they exist or not. */
  async openedFiles(): Promise<string[]> {
    const { cwd, journal: path } = this.#folders!
    const journal = new Journal(path)
    await journal.read()
    const opened = [...journal.opened.keys()].filter(file => file.startsWith(`${cwd}/`)).map(file => file.slice(cwd.length + 1))
    // Python may read a module's compiled code in place of its source.
    return [...new Set(opened.map(file => file.replace(/__pycache__\/([^./]+)\.[^/]+$/, '$1.py')))].sort()
  }

  /** Lets one process run the end of the script with the run's model. */
  async finish(engine: Engine, parameters: Float32Array): Promise<void> {
    await engine.export(this.#folder, parameters, {})
    this.#finalScore = engine.script!.finalScore ?? engine.script!.decisions?.score
  }

  /** Ends all processes, and deletes the files that the script has written. */
  async close(): Promise<void> {
    await Promise.allSettled(this.#opened.map(async opening => await (await opening).close()))
    await rm(this.#folder, { recursive: true, force: true, maxRetries: 3 })
  }

  async #check(): Promise<void> {
    const { python, signal } = this.#init
    const model = join(this.#folder, 'model')
    await packUncheckedScript(this.#spec, model, { python }, { signal })
    this.#folders = await this.#openFolders(model)
    const { engine, step } = await this.#openProcess({ format: SCRIPT_FORMAT, isUnchecked: true })
    const arenas = createArenas({ parameters: engine.layout.total, statistics: engine.statistics.total, optimizer: 0 })
    await engine.start(arenas)
    engine.initialize('statistics', this.#spec.seed, arenas.parameters.subarray(engine.layout.total))
    const { signature, warnings } = (await engine.script!.check()) as CheckedScript
    await engine.script!.store()
    this.first = { engine, step, arenas }
    this.warnings = warnings
    this.#agreed.set('signature', JSON.stringify(signature))

    const { epochs, globalBatch, steps = Number.POSITIVE_INFINITY } = withScriptLoop(this.#spec, signature.data)
    this.epochSamples = signature.data.count
    this.stepSamples = globalBatch!
    this.units = scriptLoopOf(ownDataset(signature.data))
    const taken = Math.min(steps, epochs * this.epochSteps)
    this.samples = Math.floor(taken / this.epochSteps) * this.epochSamples + (taken % this.epochSteps) * this.stepSamples
    if (this.samples === 0) throw new InvalidParametersError('the script has no samples to train on')
  }

  async #openFolders(model: string): Promise<ScriptFolders> {
    const project = await openProject(join(model, codeFileName(this.#spec.model)), { folder: this.#folder, isIsolated: true })
    const outputDir = join(this.#folder, 'output')
    await mkdir(outputDir)
    const args = withLocalPaths(this.#spec.scriptArgs!, project)
    const nothing = async () => {}
    const files = { update: nothing, save: nothing, keep: nothing, finish: async () => [] }
    return { ...project, outputDir, args, ...files }
  }

  async #openProcess(script: EngineContext['script']): Promise<ScriptProcess> {
    const { python, log, signal } = this.#init
    const spec = this.#spec
    const opening = pytorchEngine(python).open({
      ...{ spec, script, data: this.#loader.dataset, folder: join(this.#folder, 'model'), folders: this.#folders },
      ...{ mode: 'train', provider: 'cpu', threads: 1, volatile: !strategyNamed(spec.strategy).synchronous, log, signal },
      logValues: (_, values) => void this.#logged.push(values),
      agree: async (name, value) => {
        const isFirst = value !== null && !this.#agreed.has(name)
        if (isFirst) this.#agreed.set(name, value)
        return { value: this.#agreed.get(name) ?? null, isFirst }
      }
    })
    this.#opened.push(Promise.resolve(opening))
    const engine = await opening
    return { engine, step: new OptimizerStep(engine, spec) }
  }
}
