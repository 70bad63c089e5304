import { hostname } from 'node:os'
import type { ProcessContext } from '../../actors/index.ts'
import { createRng, GradmeshError, invariant, type Logger, orTimeout, pause, systemClock } from '../../common/index.ts'
import type { HeartbeatReply } from '../../jobs/actors.ts'
import { idleEvent, STILL_INSTALLING } from '../../jobs/events/idle-nodes.ts'
import type { CheckpointRequest, FrozenState, LastCheckpoint, WorkerState } from '../../jobs/index.ts'
import { openEnvironment, warnOfOtherCode, warnOfOtherPackages } from '../../jobs/python/index.ts'
import { groupRecord, type Progress } from '../../jobs/records.ts'
import type { JobEvent } from '../../jobs/types.ts'
import { processLogger, RecentDelay, ScriptOutput } from '../../jobs/worker-process/index.ts'
import { createIdentity } from '../../mesh/index.ts'
import { availableMemory, nativeReport } from '../../native/index.ts'
import { endStartup } from '../../system/ipc/index.ts'
import { readSavedRun, type SavedRun, synchronousManifestFields } from '../checkpoint/saved-run.ts'
import { stateHash } from '../engines/arenas.ts'
import { turnsTaken } from '../engines/sliced-work.ts'
import { type JobRecord, jobRecord } from '../job/records.ts'
import { memoryWarning } from '../job/strategy-memory.ts'
import type { TrainerInit } from '../job/trainer-actor.ts'
import { PYTORCH_ENGINE } from '../names/pytorch.ts'
import type { Part } from '../spec/parts.ts'
import { splitOf } from '../spec/split.ts'
import { type ExchangeStrategy, strategyNamed } from '../strategies/index.ts'
import { setMatmulThreads } from '../toolkit/matmul.ts'
import { Activity } from './activity.ts'
import { holdDevice } from './device-hold.ts'
import { AsynchronousSession } from './loops/asynchronous.ts'
import { DeviceGroups } from './loops/devices/device-groups.ts'
import { type Generation, Generations } from './loops/generations-core.ts'
import { PartStop } from './loops/part-stop.ts'
import { endRound } from './loops/rounds/round-end.ts'
import { readAhead } from './loops/script/read-ahead.ts'
import { type SynchronousInit, SynchronousSession } from './loops/synchronous.ts'
import { Follower } from './loops/workers/follower.ts'
import { openEndpoint } from './network/endpoint.ts'
import type { TrainerMessage } from './network/messages.ts'
import { NodeClient } from './network/node-client.ts'
import { Peers } from './network/peers.ts'
import { loadJobPlugins } from './plugins.ts'
import { hostEvaluator } from './run/evaluator.ts'
import { type RunInit, TrainingRun } from './run/run.ts'
import { checkScript, remedyAfterLoading } from './script/check.ts'
import { ScriptFiles } from './script/files.ts'
import { isOfOtherStage, latestStage, leaveStage, nextStage } from './script/stages.ts'
import { CheckpointWriter } from './session/checkpoint-writer.ts'
import { type CoordinatedTrainer, CoordinatorClient, type TrainingReport } from './session/coordinator-client.ts'
import { InitialState } from './session/initial-state.ts'
import { Patience, progressOf } from './session/patience.ts'
import { Reporter } from './session/reporter.ts'
import { GENERATION } from './session/session.ts'
import { StopTimeout } from './stop-timeout.ts'

/** How long a request to stop a split model waits for a generation that is beginning, and how often it looks. */
const BEGIN_TIMEOUT_MS = 20_000
const BEGIN_POLL_MS = 50
/** How long a trainer that stops waits for the end of an averaging round, if its node names no limit. */
const END_ROUND_TIMEOUT_MS = 14_000
/** How long a vote waits for the main trainer to save its script's files. */
const HANDOVER_TIMEOUT_MS = 2000

type Network = Awaited<ReturnType<typeof openEndpoint>>
/** The parts of a trainer that exist once the data and the model have loaded. */
type Loaded = SynchronousInit & { initialState: InitialState }

/**
 * Trains one job on one device. It answers its node's calls, and starts the sessions that the job's coordinator asks for: one
 * {@link SynchronousSession} per generation, or a single {@link AsynchronousSession}.
 */
export class Trainer implements CoordinatedTrainer {
  #record: JobRecord
  readonly #strategy: ExchangeStrategy
  /** It is set if the job splits its model. */
  readonly #part: Part | undefined
  readonly #node: NodeClient
  readonly #coordinator: CoordinatorClient
  readonly #peers: Peers
  readonly #generations: Generations
  readonly #delay = new RecentDelay()
  readonly #stopTimeout = new StopTimeout(systemClock, () => process.exit(1))
  readonly #activity = new Activity()
  #phase: 'opening' | 'ready' | 'training' | 'frozen' | 'stopped' | 'failed' = 'opening'
  #loaded: Loaded | undefined
  #scriptFiles: ScriptFiles | undefined
  #synchronous: SynchronousSession | undefined
  #asynchronous: AsynchronousSession | undefined
  /** It is set while this trainer computes for the leader of its node in an asynchronous job. */
  #follower: Follower | undefined
  /** Whether its script has kept the state of that leader. */
  #hasLeadersState = false
  /** For a split model: the stop of the current generation's replica, and its checkpoint once it has begun. */
  #partStop: PartStop | undefined
  #lastPartCheckpoint: Promise<LastCheckpoint> | undefined
  /** Whether this trainer has left its generation for the next stage of its script. */
  #awaitsStage = false
  /** Whether it waits for a long installation of packages. */
  #installs = false
  #hasCheckedMemory = false
  readonly #isCpu: boolean
  /** The hash of the model state, which stays valid until the fence rises. */
  #hash: { fence: number; value: Promise<string> } | undefined

  private constructor(context: ProcessContext<TrainerInit>, record: JobRecord, node: NodeClient, peers: Peers, logger: Logger) {
    this.#record = record
    this.#strategy = strategyNamed(record.spec.strategy)
    const split = splitOf(record.spec)
    const index = context.argument.part
    invariant((split === undefined) === (index === undefined), 'a trainer is given a part if and only if its job splits the model')
    this.#part = split && { ...split, index: index! }
    this.#isCpu = context.argument.provider === 'cpu'
    this.#node = node
    this.#peers = peers
    this.#generations = new Generations(peers.self)
    this.#coordinator = new CoordinatorClient(context, record.job, this, peers, logger)
    peers.on('message', (from, message) => this.#message(from, message, logger))
    peers.on('change', (peer, connected) => (this.#synchronous ?? this.#asynchronous)?.channelChanged(peer, connected))
    peers.on('alone', () => this.#coordinator.reportUnreachable())
    peers.on('stall', peer => this.#coordinator.reportStall(peer))
    // The result of a failed job takes its step from the coordinator, which may have last heard of it many steps ago.
    node.beforeJobFails = async () => {
      await this.saveFiles()
      await this.#coordinator.heartbeats.send()
    }
    node.failed.addEventListener('abort', () => {
      this.#phase = 'failed'
      void this.#betweenEvents(() => this.#generations.current?.end())
    })
  }

  /** Starts the trainer's bulk endpoint and returns. The data and the model load in the background, and a failure is sent to the node. */
  static async open(context: ProcessContext<TrainerInit>): Promise<Trainer> {
    const record = jobRecord.decode(context.argument.job)
    const logger = processLogger()
    logger.debug(`using the ${nativeReport().level} kernels`)
    const identity = createIdentity()
    const node = new NodeClient(context, record.job, identity.peer, logger)
    await loadJobPlugins(record.spec, context.argument.folder, node)
    const network = await openEndpoint(context.argument, identity, node, logger)
    const trainer = new Trainer(context, record, node, new Peers(network.endpoint, identity.peer, logger), logger)
    void trainer.#coordinator.heartbeats.run()
    trainer
      .#load(context.argument, network, logger)
      .catch(async error => node.fail(error, trainer.#loaded ? 'restart' : await remedyAfterLoading(error, trainer.#record, node)))
    return trainer
  }

  /** Accepts a record that consensus has decided; see {@link Generations.accept}. Its session starts once the model has loaded. */
  group(bytes: Uint8Array): void {
    const record = groupRecord.decode(bytes)
    this.#betweenEvents(() => {
      this.#generations.accept(record)
      this.#enterGeneration()
    }).catch(error => this.#node.fail(error, 'restart'))
  }

  /**
   * Permanently stops all generations below `generation`. The node must call it, and wait for it, before it votes on `generation`.
   *
   * Arithmetic that is under way runs to its end first. When {@link frozen} answers, no step of those generations is applied any more, and
   * their transfers are cancelled. It is idempotent, and it does not affect an asynchronous job.
   */
  freeze(generation: number): void {
    this.#betweenEvents(() => {
      if (this.#generations.freeze(generation) && this.#phase !== 'stopped') this.#phase = 'frozen'
    }).catch(error => this.#node.fail(error, 'restart'))
  }

  /** Calls `action` when the strategy has no half-written state, which is usually at once. */
  async #betweenEvents<T>(action: () => T | Promise<T>): Promise<T> {
    const session = this.#synchronous ?? this.#asynchronous
    return await (session === undefined ? action() : session.betweenEvents(action))
  }

  /**
   * Reports the trainer's progress and the hash of its state, from which the next generation's starting point is chosen.
   *
   * Call it only after {@link freeze}, because the state must not change while it is hashed. Hashing a large model takes seconds, so a slow
   * answer does not mean that the trainer has hung.
   */
  frozen(): Promise<FrozenState> {
    return this.#betweenEvents(() => this.#frozenState())
  }

  async #frozenState(): Promise<FrozenState> {
    const run = this.#loaded?.run
    const { fence } = this.#generations
    // Local steps differ between the ranks, so the vote is about the commit that they started from.
    const local = this.#synchronous?.localSteps
    const committed = local?.uncommitted ? local.committed : undefined
    const progress = committed?.progress ?? this.#progress()
    const report = this.#generations.report(run?.part ? run : { initialised: run?.initialised ?? false, progress })
    if (!run?.initialised || run.part !== undefined) return { ...report, hash: '' }
    // A caller that times out and retries waits for the same computation.
    if (this.#hash?.fence !== fence)
      this.#hash = { fence, value: committed ? stateHash(committed.arenas!.parameters) : run.stateName.forVote() }
    const hash = await this.#hash.value
    // Another trainer may be the main one in the next generation. One that has missed a generation has lost that role already.
    const isMain = run.device.isMain && !run.finished && this.#generations.current?.record.generation === fence - 1
    if (isMain && this.#scriptFiles) await orTimeout(this.#scriptFiles.saveAtOnce(), HANDOVER_TIMEOUT_MS, () => {})
    return { ...report, hash }
  }

  /**
   * Permanently stops training and writes a checkpoint of the state that it stopped in. Call it when the job is stopped or preempted, and
   * shut the trainer down afterwards. It never enters another generation, and it exits by itself after `STOP_TIMEOUT_MS`.
   *
   * @returns null if it declines because it seems to hang, in which case it is not stopped
   * @throws GradmeshError if the trainer has no complete state, in which case it is not stopped, or if the run has diverged
   */
  async checkpoint({ unlessBlocked, stopsAll, endsJob = false, waitMs }: CheckpointRequest): Promise<LastCheckpoint | null> {
    if (unlessBlocked && (await this.#loaded?.run.watchdog.isBlocked())) return null
    if (this.#loaded?.run.initialised !== true) throw new GradmeshError('this trainer has no state to write yet')
    const { run, reporter, checkpoints, initialState } = this.#loaded
    await this.#endRound(waitMs)
    await this.saveFiles()
    if (run.part !== undefined) {
      await this.#generationBegun()
      const last = await this.#betweenEvents(() => this.#stopWithReplica(run))
      // The cleanup of one part's script could wait for the other parts.
      await this.#stopTimeout.after(async () => this.#ownScriptFiles?.saveOpen(async () => undefined, endsJob))
      return last
    }
    const isTorn = reporter.isScriptTorn
    if (isTorn && this.#synchronous?.localSteps?.committed.step === undefined)
      throw new GradmeshError("this trainer's script has failed in the middle of an update")
    run.watchdog.stopping()
    const session = this.#asynchronous
    if (stopsAll && session !== undefined) await this.#stopTimeout.after(() => session.stopAll())
    await this.#betweenEvents(() => {
      this.#generations.freeze(Number.MAX_SAFE_INTEGER)
      this.#asynchronous?.end()
      run.isAtRest = this.#asynchronous !== undefined
    })
    const local = this.#synchronous?.localSteps
    if (local?.uncommitted)
      reporter.warn(`the trainers could not end their round, so the checkpoint lacks ${local.uncommitted} local steps`)
    if (isTorn) await local?.committed.restoreAfterFailure()
    local?.undo()
    this.#phase = 'stopped'
    const record = this.#generations.latest
    const extra =
      this.#asynchronous?.checkpoint() ?? (record ? synchronousManifestFields(record) : { strategy: { name: this.#record.spec.strategy } })
    const written = await this.#stopTimeout.after(async () => {
      await initialState.refreshBest({ keepsNewer: run.part !== undefined })
      const saved = await checkpoints.write(extra)
      // The script has taken further steps while its files were saved above.
      await this.saveFiles()
      // A script that has failed, ended or hangs answers no request.
      const settle = async (unwinds: boolean) => {
        if (isTorn || run.finished || (await run.watchdog.isBlocked())) return undefined
        return await run.engine.script?.settle?.({ unwinds, isPause: !endsJob })
      }
      await this.#ownScriptFiles?.saveOpen(settle, endsJob)
      return saved
    })
    return { ...written, samples: (this.#asynchronous ?? run).samples }
  }

  /** Makes a checkpoint due after the present step or round, and goes on training. Returns whether the trainer can get that far. */
  checkpointSoon(): boolean {
    const session = this.#synchronous
    if (session === undefined || session.generation.signal.aborted) return false
    const awaitsVote = session.paused || session.waits !== undefined || session.localSteps?.end.isClosed
    return !awaitsVote && this.#loaded?.checkpoints.request() === true
  }

  /** Saves what the script has written, if this trainer is the main one, and waits until another node has it. */
  async saveFiles(): Promise<void> {
    await this.#ownScriptFiles?.saveAlone()
  }

  /** Hands over what only this trainer holds. Call it before a planned shutdown. */
  async leave(): Promise<void> {
    await this.#endRound()
    await this.saveFiles()
    await this.#asynchronous?.leave()
    await this.#loaded?.checkpoints.offered()
  }

  /** Returns a number that changes while this trainer copies, hashes, computes on or exchanges a large state. */
  stateProgress(): number {
    const channels = Object.keys(this.#peers.transports()).flatMap(peer => this.#peers.channel(peer) ?? [])
    const native = this.#synchronous?.nativeTraffic() ?? []
    return native.reduce((sum, { bytes }) => sum + bytes, turnsTaken() + progressOf(channels))
  }

  status(): WorkerState {
    const rank = this.#generations.current?.rank ?? -1
    return {
      trainer: this.#peers.self,
      phase: this.#phase,
      generation: this.#generations.latest?.generation ?? 0,
      progress: this.#progress(),
      channels: this.#peers.transportCounts(),
      traffic: this.#peers.trafficByNode(this.currentGroup()?.members ?? [], this.#synchronous?.nativeTraffic()),
      ...(this.#synchronous && { exchange: this.#loaded?.deviceGroups?.path }),
      ...(this.#part && { part: { ...this.#part, ...(rank >= 0 && { replica: rank }) } }),
      eventLoopDelay: this.#delay.read()
    }
  }

  get waiting(): boolean {
    return this.#phase === 'ready' || this.#phase === 'frozen'
  }

  get finished(): boolean {
    return this.#loaded?.run.finished === true
  }

  currentGroup() {
    if (this.#strategy.synchronous) return this.#generations.latest
    return { generation: GENERATION, members: this.#coordinator.heartbeats.lastReply.peers ?? [] }
  }

  heartbeat(): TrainingReport {
    const progress = this.#progress()
    const latest = this.#loaded?.reporter.latest
    // After the last epoch, asynchronous trainers wait for the final evaluation and checkpoint. A synchronous session reports those itself.
    const finishing = this.#phase === 'stopped' || (!this.#strategy.synchronous && progress.epoch >= this.#record.spec.epochs)
    const working = finishing || this.#loaded?.initialState.loading || (this.#synchronous ?? this.#asynchronous)?.busy === true
    const origin = this.#loaded?.run.initialised ? this.#loaded.run.origin : undefined
    const overdue = this.#loaded?.run.watchdog.overdue
    const cannotSave = this.#loaded?.checkpoints.retries.problem
    const paused = this.#synchronous?.paused
    const waits = this.#synchronous?.waits
    const roundEnd = this.#synchronous?.localSteps?.end
    const bytesReceived = this.#peers.payloadBytesReceived()
    return {
      generation: this.#asynchronous?.holdsState ? GENERATION : this.#strategy.synchronous ? (this.currentGroup()?.generation ?? 0) : 0,
      ...(this.#generations.frozen && this.#phase !== 'stopped' && { fence: this.#generations.fence }),
      progress,
      ...(origin !== undefined && { origin }),
      ready: this.#loaded !== undefined && this.#phase !== 'failed',
      ...(paused !== undefined && { paused }),
      ...(this.#generations.current?.lacksState && { lacksState: true }),
      ...(this.#follower && { follows: true }),
      ...(this.#awaitsStage && { awaitsStage: true }),
      ...(this.#installs && { installs: true }),
      ...(overdue !== undefined && { overdue }),
      ...(cannotSave !== undefined && { cannotSave }),
      ...(roundEnd && { round: roundEnd.isClosed ? 'closed' : 'open' }),
      ...(waits && { waits }),
      ...latest,
      ...this.#activity.report(systemClock.now(), { step: progress.step, working, bytesReceived, ...latest })
    }
  }

  heartbeatAnswered(reply: HeartbeatReply): void {
    this.#synchronous?.announcePause(reply.pause)
    this.#connectEarly(reply)
    const { group } = reply
    if (group !== undefined) void this.#node.accepts(group).then(isOfBranch => isOfBranch && this.group(group))
    const initialMembers = reply.founders
    if (this.#strategy.synchronous || initialMembers === undefined || this.#loaded === undefined || this.#phase === 'stopped') return
    if (this.#follower !== undefined) {
      if (this.#phase === 'ready') this.#phase = 'training'
      this.#follower.listed(reply.peers ?? [])
      return
    }
    const session = this.#asynchronous
    // If all trainers with a state died before this one received it, the coordinator makes it an initial member, and it starts over.
    const startsOver = session !== undefined && !session.holdsState && !session.isInitialMember && initialMembers.includes(this.#peers.self)
    if (session !== undefined && !startsOver) session.peers(reply.peers ?? [], reply.step ?? 0)
    else if (this.#phase === 'ready' || startsOver) {
      session?.end()
      this.#asynchronous = undefined
      this.#phase = 'training'
      this.#beginAsynchronous(this.#loaded, reply, initialMembers).catch(error => this.#node.fail(error, 'restart'))
    }
  }

  /** Opens the channels between the members and the joiners during the last step before the join. */
  #connectEarly({ pause, joiners = [] }: HeartbeatReply): void {
    const { latest, current } = this.#generations
    if (latest === undefined || pause !== latest.generation || this.#loaded === undefined) return
    this.#peers.allow([...latest.members, ...joiners].flatMap(({ trainer }) => (trainer === this.#peers.self ? [] : trainer)))
    if (current !== undefined) for (const joiner of joiners) this.#peers.dial(joiner, this.#node.failed)
  }

  #message(from: string, message: TrainerMessage, logger: Logger): void {
    const session = this.#synchronous ?? this.#asynchronous
    if (message.type === 'snapshot') {
      this.#asynchronous?.forward(message)
      void this.#scriptFiles?.received(from, message)
    } else if (message.type === 'files') this.#scriptFiles?.receivedStatus(message.status)
    else if (message.type === 'validation') this.#loaded?.run.followValidation(message.state)
    else if (message.type !== 'halt') session?.message(from, message)
    else if (this.#part === undefined) this.#synchronous?.localSteps?.end.received(from, message)
    else if (this.#partStop?.received(from, message) && this.#lastPartCheckpoint === undefined) {
      // The part that was asked reports a failure.
      this.#betweenEvents(() => this.#stopWithReplica(this.#loaded!.run)).catch(error =>
        logger.debug(`the last checkpoint was not written: ${error.message}`)
      )
    }
  }

  async #endRound(timeoutMs = END_ROUND_TIMEOUT_MS): Promise<void> {
    const canTrain = () => this.#phase === 'training' || this.#phase === 'frozen'
    const current = () => (canTrain() ? this.#synchronous?.localSteps?.end : undefined)
    await endRound({ clock: systemClock }, current, timeoutMs, () => this.stateProgress())
  }

  /** Waits for a limited time while this trainer's replica is still connecting or copying its state, because it cannot stop before. */
  async #generationBegun(): Promise<void> {
    const patience = new Patience(systemClock, BEGIN_TIMEOUT_MS, () => this.stateProgress())
    const isBeginning = ({ current } = this.#generations) => current && current.rank >= 0 && !current.started && !current.signal.aborted
    while (isBeginning() && !patience.isOver()) await pause(systemClock, BEGIN_POLL_MS, this.#node.failed)
  }

  /** Like {@link checkpoint}, for a split model. The other parts of the replica stop too. */
  async #stopWithReplica(run: TrainingRun): Promise<LastCheckpoint> {
    if (this.#lastPartCheckpoint !== undefined) return await this.#lastPartCheckpoint
    const stop = this.#partStop
    if (!stop?.isPossible) throw new GradmeshError('this trainer has no complete replica whose state it could write')
    run.watchdog.stopping()
    this.#generations.freeze(Number.MAX_SAFE_INTEGER)
    this.#phase = 'stopped'
    this.#lastPartCheckpoint = this.#stopTimeout.after(async () => ({ ...(await stop.save()), samples: run.samples }))
    return await this.#lastPartCheckpoint
  }

  /** The logs of a script that is about to end may be newer than its last snapshot. */
  /** The script's files, if they count and can be saved. */
  get #ownScriptFiles(): ScriptFiles | undefined {
    const isMain = this.#loaded?.run.device.isMain && (this.#part?.index ?? 0) === 0
    return isMain && !this.#loaded?.reporter.hasFullDisk ? this.#scriptFiles : undefined
  }

  /** Whether a trainer on another node has the same state of the whole model. */
  #hasSuccessor(): boolean {
    const record = this.#generations.current?.record
    if (record === undefined || this.#part !== undefined) return false
    const hasStepped = this.#progress().step > record.resume.step
    return record.members.some(({ node, trainer }) => node !== this.#node.peer && (hasStepped || record.resume.from.includes(trainer)))
  }

  #progress(): Progress {
    return this.#asynchronous?.progress() ?? this.#loaded?.run.progress ?? { step: 0, epoch: 0, position: 0 }
  }

  /** Claims the device and opens the data and the model. */
  async #load(init: TrainerInit, network: Network, logger: Logger): Promise<void> {
    const { gpu, resume, provider, threads, folder, data, engines } = init
    if (gpu !== undefined) await holdDevice(gpu)
    setMatmulThreads(threads)
    const saved = resume && (await readSavedRun(resume))
    const { peer: node, slot } = this.#node
    const send = (events: JobEvent[]): void => {
      this.#node.notify({ type: 'events', events }).catch(error => logger.warn(`${events.length} log lines were lost: ${error.message}`))
    }
    const log: RunInit['log'] = (level, lines) => send(lines.map(message => ({ type: 'log', level, message, node })))
    const logValues: RunInit['logValues'] = (step, values) =>
      this.#loaded?.reporter.event({ type: 'values', job: this.#record.job, node: this.#node.peer, step, values, time: Date.now() })
    const { spec, submitter } = this.#record
    let python: RunInit['python']
    if (spec.engine === PYTORCH_ENGINE && init.python !== undefined) {
      const options = { folder, subfolder: 'model', log }
      const installer = { ...init.python, fetchWheels: this.#node.fetchWheels }
      const onSlowInstall = (isInstalling: boolean): void => {
        // The others wait for the submitting node, which has the original of a script.
        this.#installs = isInstalling && node !== submitter
        if (this.#installs) send([idleEvent(node, STILL_INSTALLING)])
      }
      python = await openEnvironment(spec, installer, { ...options, self: node, onSlowInstall }).catch(error =>
        this.#node.failToInstall(error)
      )
      if (python === undefined) return
      void warnOfOtherPackages(python, { self: this.#node.peer, submitter }, options)
    }
    if (spec.scriptArgs !== undefined) {
      this.#record = await latestStage(this.#record, this.#node)
      const generation = () => this.#generations.current
      const step = () => this.#loaded?.run.engine.script?.decisions?.step
      const hasSuccessor = () => this.#hasSuccessor()
      const place = { record: this.#record, folder, places: init.python?.places }
      this.#scriptFiles = await ScriptFiles.open({ ...place, node: this.#node, peers: this.#peers, log, generation, step, hasSuccessor })
    }
    const options: Omit<RunInit, 'job'> = {
      folders: this.#scriptFiles,
      python: python && { ...python, spares: this.#node.spares },
      provider,
      slot,
      cudaGpus: init.cudaGpus,
      sharesMemory: network.sharesMemory,
      part: this.#part,
      threads,
      folder,
      log,
      output: spec.scriptArgs && new ScriptOutput({ job: this.#record.job, folder, node, slot, send }),
      logValues,
      onOtherCode: differences => {
        this.#node.otherCode = `${differences} on ${node}`
        void warnOfOtherCode(this.#node.otherCode, {
          folder,
          log,
          comparesGradients: this.#strategy.synchronous && this.#part === undefined
        })
      },
      // The output that the job shows of the scripts' start is the original's.
      agree: async (name, value) =>
        this.#node.agree(name, name === 'output' && (await this.#node.followsOriginal(this.#record)) ? null : value),
      ...data,
      ...(engines && { engines })
    }
    const open = async (previous?: RunInit['previous']) => {
      const run = await TrainingRun.open({ ...options, job: this.#record, previous })
      await this.#prepare(run, saved?.stage?.number === run.job.script?.stage?.number ? saved : undefined, init, network, logger)
    }
    await open()
    while (this.#record.script !== undefined && this.#strategy.synchronous && this.#phase !== 'stopped') await this.#changeStage(open)
  }

  /** Waits until the script trains again, and then replaces the run. */
  async #changeStage(open: (previous?: RunInit['previous']) => Promise<void>): Promise<void> {
    const { run, deviceGroups } = this.#loaded!
    const stage = await nextStage(run, this.#node)
    if (this.#phase === 'stopped') return
    this.#generations.current?.end()
    this.#synchronous?.close()
    this.#loaded = this.#synchronous = this.#hash = undefined
    this.#awaitsStage = false
    const record = await leaveStage(run, stage)
    this.#record = record ?? (await latestStage(run.job, this.#node))
    await deviceGroups?.leave()
    if (record === undefined) {
      await run.close()
      await this.#scriptFiles?.update({ waits: true })
    }
    await open(record && run.engine)
    await run.close()
  }

  /** Makes the trainer ready to train with a run that has just been opened. */
  async #prepare(run: TrainingRun, saved: SavedRun | undefined, init: TrainerInit, network: Network, logger: Logger): Promise<void> {
    const { spec } = run.job
    const initialState = new InitialState(run, this.#node, saved)
    if (this.#record.script?.isUnchecked) await checkScript(run, initialState, this.#node)
    else if (this.#generations.current === undefined) await readAhead(run, this.#node, saved)
    this.#record = run.job
    const [peers, coordinator] = [this.#peers, this.#coordinator]
    // The job may have saved more files while the script was starting.
    await this.#scriptFiles?.update()
    const reporter = new Reporter(run, peers, this.#node, logger)
    const checkpoints = new CheckpointWriter(run, this.#node, reporter)
    checkpoints.isReplaceable = async () => this.#hasSuccessor() && !(await this.#scriptFiles?.hasUnsaved())
    const follows = spec.worker === 'node' && !this.#strategy.synchronous && (await this.#node.leader()) !== peers.self
    this.#loaded = {
      ...network,
      run,
      peers,
      reporter,
      checkpoints,
      evaluator: hostEvaluator(run, peers.self, logger),
      node: this.#node,
      deviceGroups: new DeviceGroups({ ...network, run, peers, reporter, coordinator, network: init.network, clock: systemClock, logger }),
      initialState,
      coordinator,
      onSlowLink: () => this.#node.noteSlowLink(),
      onPaused: () => coordinator.heartbeats.sendSoon(),
      clock: systemClock,
      random: createRng(`${this.#record.spec.seed}/${peers.self}`),
      logger
    }
    this.#phase = 'ready'
    if (follows) this.#follow(this.#loaded).catch(error => this.#node.failed.aborted || reporter.failed(error))
    endStartup()
    this.#delay.reset()
    this.#awaitsStage = this.#generations.current !== undefined
    this.#coordinator.heartbeats.sendSoon()
    this.#enterGeneration()
  }

  /** Computes for the node's leader until this trainer replaces it. It then joins the job like a trainer that has just started. */
  async #follow(loaded: Loaded): Promise<void> {
    const follower = new Follower(loaded, this.#node)
    this.#follower = follower
    await follower.run()
    this.#follower = undefined
    this.#hasLeadersState = follower.hasScriptState
    // The arenas no longer hold the state that the job starts from.
    if (follower.hasScriptState) loaded.initialState.isPreloaded = false
    if (this.#phase === 'training') this.#phase = 'ready'
    this.#coordinator.heartbeats.sendSoon()
  }

  #enterGeneration(): void {
    if (this.#loaded === undefined || !this.#generations.enter()) return
    const generation = this.#generations.current
    this.#phase = generation === undefined ? 'ready' : 'training'
    if (generation === undefined) this.#synchronous?.localSteps?.undo()
    this.#awaitsStage = false
    if (generation !== undefined && isOfOtherStage(generation, this.#loaded.run)) {
      this.#skip(generation, this.#loaded.run).catch(error => this.#node.fail(error, 'restart'))
      return
    }
    if (generation !== undefined) this.#checkMemory(this.#loaded, generation.whole.members)
    this.#partStop = generation && this.#part && new PartStop(this.#loaded, generation)
    this.#synchronous = generation && new SynchronousSession(this.#loaded, generation, this.#synchronous)
    if (this.#synchronous?.localSteps) this.#synchronous.localSteps.end.onClosed = () => this.#coordinator.heartbeats.sendSoon()
    this.#synchronous?.begin().catch(error => generation?.signal.aborted || this.#coordinator.reportFault(error))
  }

  /** The first trainer of each node does this once, before its strategy allocates anything. */
  #checkMemory({ run, reporter }: Loaded, members: readonly { trainer: string; node?: string }[]): void {
    const local = members.filter(({ node }) => node === this.#node.peer)
    const isDue = !this.#hasCheckedMemory && local[0]?.trainer === this.#peers.self
    this.#hasCheckedMemory = true
    if (!isDue) return
    const host = { name: hostname(), freeBytes: availableMemory(), trainers: local.length, isCpu: this.#isCpu }
    const sizes = { ...run.sizes, isScript: run.engine.script !== undefined }
    const warning = memoryWarning(run.job.spec, sizes, Math.ceil(members.length / (run.part?.count ?? 1)), host)
    if (warning !== undefined) reporter.warn(warning)
  }

  /** No member of this generation had a state of the script's present stage, so this trainer offers its own to the next one. */
  async #skip(generation: Generation, run: TrainingRun): Promise<void> {
    generation.end()
    if (run.engine.script!.hasNextStage) return
    if (!run.initialised) await run.fromScript(run.engine.script!)
    generation.hasState = true
    this.#awaitsStage ||= generation === this.#generations.current
    this.#coordinator.heartbeats.sendSoon()
  }

  async #beginAsynchronous(loaded: Loaded, reply: HeartbeatReply, initialMembers: string[]): Promise<void> {
    const { run, reporter, initialState } = loaded
    // Only initial members load the checkpoint. A trainer that joins later receives its parameters from a neighbour.
    if (reply.checkpoint !== undefined && initialMembers.includes(this.#peers.self)) await initialState.use(reply.checkpoint)
    this.#checkMemory(loaded, reply.peers ?? [])
    const leading = { node: this.#node.peer, trainers: reply.peers?.length ?? 1, hasLoopState: this.#hasLeadersState }
    try {
      this.#asynchronous = new AsynchronousSession(
        loaded,
        initialMembers,
        initialState.saved,
        run.job.spec.worker === 'node' ? leading : undefined
      )
    } catch (error) {
      return initialState.failJobIfInvalid(error)
    }
    const session = this.#asynchronous
    session.onStopped = collectorGone => {
      run.watchdog.stopping()
      void this.#stopTimeout.after(() => collectorGone)
    }
    reporter.onDiverged = () => {
      // The replica must not reach the others if they return before this trainer has been restarted.
      queueMicrotask(() => session.end())
      const { isolation } = session
      return isolation === 'alone' && this.#record.spec.trainers === 1 ? undefined : isolation
    }
    session.peers(reply.peers ?? [], reply.step ?? 0)
    await session.begin()
  }
}
