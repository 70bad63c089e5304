import { InvalidParametersError } from '../../../common/index.ts'
import { MAX_SCORE_NAME, type Score, TENSOR_INDEX } from '../../../jobs/records.ts'
import type { GradientReceiver } from '../../collectives/tensors/exchange.ts'
import { RESULT_FILE } from '../../names/pytorch.ts'
import { SCRIPT_LOOP } from '../../spec/loop-owner.ts'
import type { JobSpec } from '../../spec/spec.ts'
import { sharedFloats } from '../arenas.ts'
import type { Batch, EngineArenas, Outcome, ProbeOptions, ProbeReply, ScriptControl, StepOptions, UpdateRule } from '../engine.ts'
import { type ExportArguments, type OpenedFile, PytorchEngine } from '../pytorch/engine.ts'
import type { BatchSpec, Group, LoopDescription, Request, ScriptShare, Seek, SentScore, Settle, Status } from '../pytorch/schema.ts'
import { placeOf } from '../pytorch/shared-memory.ts'
import { SharedState } from '../shared-state.ts'
import { copyInSlices } from '../sliced-work.ts'
import { scriptOptimizer, withoutInterruptions } from './description.ts'

/** The trainer's side of an attached script. python/gradmesh_engine/script/trainers/mesh_trainer.py answers its requests. */
export class ScriptEngine extends PytorchEngine implements ScriptControl {
  readonly loop = SCRIPT_LOOP
  readonly update: UpdateRule
  readonly script: ScriptControl | undefined = this.state.isResizable ? this : undefined
  decisions: ScriptControl['decisions']
  finalScore: Score | undefined
  outsideMs: number | undefined
  hasNextStage = false
  checkpointPiece: ScriptControl['checkpointPiece']
  jobStep = 0
  validationState: string | undefined
  readonly scalesLoss: boolean | undefined
  readonly hyperparameters: ScriptControl['hyperparameters']
  readonly sharedState: SharedState | undefined
  readonly #checked: (loop: LoopDescription) => Promise<object>
  /** The learning rate of the next step. */
  #rate: number | undefined

  /** @param checked - turns what the script has found before its first step into the result of its check */
  constructor(opened: OpenedFile, checked: (loop: LoopDescription) => Promise<object>) {
    super(opened)
    this.#checked = checked
    this.hyperparameters = opened.description.hyperparameters ?? undefined
    this.scalesLoss = opened.description.scalesLoss
    this.update = {
      optimizer: scriptOptimizer(() => this.arenas?.optimizer.length ?? opened.description.optimizerSize!, this.layout.total),
      baseRate: () => this.#rate,
      ...(this.context.volatile && { storeOptimizer: () => this.#storeOptimizer() })
    }
    const { isOnGpu, resident } = opened.description
    if (this.context.sharedState === undefined || !(isOnGpu && resident && this.state.isResizable)) return
    this.sharedState = new SharedState({
      ...this.context.sharedState,
      arenas: () => this.arenas!,
      afterRequests: close => this.afterRequests(close),
      invalidate: () => this.invalidate()
    })
  }

  override async start(arenas: EngineArenas): Promise<void> {
    const shared = this.sharedState
    if (shared === undefined) return await super.start(arenas)
    this.arenas = arenas
    this.python.sharedState = {
      async claim({ arena, floats, digest }) {
        const isWritten = await shared.claim(arena, floats, digest)
        return { isWritten, place: placeOf(arenas[arena]) }
      },
      written: () => shared.written(),
      release: () => shared.release()
    }
    await this.python.call('start', { gradients: placeOf(arenas.gradients)!, sharesState: true })
  }

  override forwardBackward(batch: Batch, options: StepOptions = {}): Promise<Outcome> {
    return super.forwardBackward(batch, { ...options, allreduce: withoutInterruptions(options.allreduce) })
  }

  /** Lets the script run to its end. All parts of a replica do that, and the first one has the files. */
  async export(...args: ExportArguments): Promise<string[]> {
    const { folders, part, script } = this.context
    const hasFiles = (part?.index ?? 0) === 0
    await folders?.update({ waits: true })
    const piece = this.checkpointPiece
    const complete = async (names: string[]) => (await piece?.complete(names)) ?? names
    let saved: string[] | undefined
    const onSaved = (names: string[]) => {
      saved = this.#withModel(names)
    }
    try {
      const fields = () => ({ ...this.takeStale(), inPieces: script?.storesPieces, lastCheckpoint: piece?.path })
      const { finalScore, hasNextStage, outsideMs, ...reply } = await this.writeModel(args, fields, onSaved)
      const files = this.#withModel(reply.files ?? [])
      if (hasNextStage) {
        // The result of the stage is among the script's files, and the other trainers need it to go on.
        await folders?.save({ waits: true })
        this.hasNextStage = true
        return files
      }
      this.outsideMs = outsideMs
      this.finalScore = scoreOf(finalScore)
      if (!hasFiles) return []
      // The script's own files come first, because the model may have to wait for the flush of the checkpoint.
      const own = (await folders?.finish()) ?? []
      saved = undefined
      return [...(await complete(files)), ...own]
    } catch (error) {
      // A script has saved the model before its code after the last epoch runs.
      if (hasFiles && saved !== undefined) await folders?.keep(await complete(saved))
      throw error
    }
  }

  async reachNextStage(): Promise<void> {
    if (this.hasNextStage) return
    await this.context.folders?.update({ waits: true })
    const { hasNextStage } = await this.call('export', { ...this.takeStale(), path: '', metadata: {}, isMain: false })
    if (!hasNextStage)
      throw new InvalidParametersError("the script trains again only on the main trainer; move that out of 'if job.is_main'")
  }

  get undone(): ScriptControl['undone'] {
    return this.python.undone
  }

  async locate(): Promise<void> {
    // A script that has failed starts again now, and not within the time limit of a step.
    const hasFailed = this.undone !== undefined
    this.python.undone = undefined
    if (hasFailed || this.decisions === undefined || this.stale.has('optimizer')) await this.withState('locate', {})
  }

  async settle(options: Pick<Settle, 'unwinds' | 'isPause'>): Promise<boolean> {
    return (await this.call('settle', options)).hasEnded
  }

  async seek(options: Pick<Seek, 'ahead' | 'isMain'>): Promise<void> {
    await this.call('seek', { ...options, ...this.takeStale() })
  }

  async probe(batch: Batch, { samples, roundingBits, isWarmUp, ...options }: ProbeOptions): Promise<ProbeReply> {
    const request = { batch: this.describe(batch), index: 0, probe: { samples, roundingBits, isWarmUp }, ...options, ...this.takeStale() }
    const { probe, probeObstacle } = await this.call('step', request)
    return { probe, probeObstacle }
  }

  async redeliver(receiver: GradientReceiver): Promise<void> {
    await this.call('redeliver', {}, { receiver })
  }

  async check(): Promise<object> {
    return await this.#checked(await this.call('describe', this.takeStale()))
  }

  async store(): Promise<void> {
    for (const arena of ['parameters', 'optimizer'] as const) await this.withState('download', { arena })
  }

  async copyParameters(): Promise<Float32Array> {
    await this.withState('download', { arena: 'parameters' })
    const { parameters } = this.arenas!
    return await copyInSlices(sharedFloats(parameters.length), parameters)
  }

  invalidate(): void {
    this.stale.add('parameters').add('optimizer')
  }

  /** The script gets its new state first, because it may have to restart for that, which would end its group. */
  protected override inGroup(request: Group) {
    return super.inGroup({ ...request, ...this.takeStale() })
  }

  protected override takeStale(): Request {
    const fields: Request = { jobStep: this.jobStep, validationState: this.validationState }
    if (this.stale.has('parameters') && this.sharedState !== undefined) fields.sharedParameters = placeOf(this.arenas!.parameters)
    if (this.stale.has('optimizer')) {
      this.decisions = undefined
      fields.optimizer = placeOf(this.arenas!.optimizer)
    }
    return { ...super.takeStale(), ...fields }
  }

  protected count({ rate, decisions }: Status): void {
    if (decisions !== undefined) this.decisions = { ...decisions, score: scoreOf(decisions.score) }
    this.#rate = rate ?? this.#rate
  }

  /** A script's ids are consecutive positions. */
  protected describe({ epoch, count, ids: [start = 0] }: Batch): BatchSpec {
    const data = this.context.data as { upcomingShares?(): ScriptShare[] }
    return { epoch, start, end: start + count, upcomingShares: data.upcomingShares?.() ?? [] }
  }

  /** Adds the model to the names of the further files, unless the job leaves it out, or they have its pieces. */
  #withModel(names: string[]): string[] {
    const { skipModel } = this.context.spec as JobSpec
    return skipModel || names.some(name => TENSOR_INDEX.test(name)) ? names : [RESULT_FILE, ...names]
  }

  async #storeOptimizer(): Promise<void> {
    // Before the first step, the arena still holds the state that the script starts from.
    if (this.stale.size === 0) await this.withState('download', { arena: 'optimizer' })
  }
}

function scoreOf(sent: SentScore | null | undefined): Score | undefined {
  return sent ? { ...sent, name: sent.name.slice(0, MAX_SCORE_NAME), value: Number(sent.value) } : undefined
}
