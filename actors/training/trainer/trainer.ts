import { multiaddr } from '@multiformats/multiaddr'
import { createRng, FencedError, GradmeshError, type Logger, pause, systemClock, TooLargeError } from '../../../common/index.ts'
import { availableTransports, type BulkEndpoint, createBulkEndpoint, STALL_TIMEOUT_MS, StalledError } from '../../../mesh/bulk/index.ts'
import { createHost, createIdentity, type Host, savedAuthority } from '../../../mesh/index.ts'
import { nativeReport } from '../../../native/index.ts'
import type { CoordinatorCalls, HeartbeatReply, NodeCalls } from '../../jobs/actors.ts'
import { Coordinator, Node } from '../../jobs/actors.ts'
import { type GroupRecord, groupRecord, MAX_ENDPOINTS, MAX_REASON } from '../../jobs/records.ts'
import { type Handle, host, type ProcessContext } from '../../runtime/index.ts'
import { readSavedRun, type SavedRun, synchronousManifestFields } from '../checkpoint/saved-run.ts'
import { type JobRecord, jobRecord } from '../job/records.ts'
import { RecentDelay } from '../recent-delay.ts'
import { strategyNamed } from '../strategies/index.ts'
import { Activity } from './activity.ts'
import type { FrozenState, LastCheckpoint, Remedy, TrainerInit, TrainerNotice, TrainerState } from './definition.ts'
import { holdDevice } from './device-hold.ts'
import { evaluatorOn } from './evaluator.ts'
import { AsynchronousSession } from './loops/asynchronous.ts'
import { offerRoundCounts, type RoundCountsProbe } from './loops/round-counts.ts'
import { type SessionInit, SynchronousSession } from './loops/synchronous.ts'
import { onFreePort, withIpv4Fallback } from './network/bulk-ports.ts'
import { keepCertified } from './network/certificate-renewal.ts'
import { type Diagnosis, type JobPeer, PeerFaults } from './network/peer-faults.ts'
import { Peers } from './network/peers.ts'
import { processLogger } from './process-logger.ts'
import { Reporter } from './reporter.ts'
import { TrainingRun } from './run.ts'
import { StopTimeout } from './stop-timeout.ts'

const HEARTBEAT_INTERVAL_MS = 500
/** Heartbeats are more frequent while a trainer waits for the job to start or for a new generation, which the reply delivers. */
const WAITING_HEARTBEAT_INTERVAL_MS = 100
/** The timeout of calls about files. The node reads whole files before it offers them, and may have to fetch them first. */
const FILES_TIMEOUT_MS = 300_000
const STALL_REASON = `a transfer made no progress for ${STALL_TIMEOUT_MS / 1000} s`

/**
 * Trains one job on one device. It sends heartbeats to the job's coordinator and runs the training loop that the replies ask for: one
 * {@link SynchronousSession} per generation, or a single {@link AsynchronousSession}.
 *
 * A synchronous job changes generation in three steps:
 * 1. Before a node votes on generation g, it calls {@link freeze} with g and then {@link frozen} on its trainers.
 * 2. The proposer chooses the state to resume from among those reports (`composeGroup` in job/group.ts).
 * 3. Once g is decided, {@link group} delivers its record, and each member loads the chosen state and continues.
 *
 * This is safe because a report stays true. After step 1, the trainer never applies another step of an earlier generation.
 */
export class Trainer {
  readonly #context: ProcessContext<TrainerInit>
  readonly #record: JobRecord
  readonly #logger: Logger
  readonly #self: string
  readonly #endpoint: BulkEndpoint
  readonly #sharesMemory: boolean
  readonly #coordinator: Handle<CoordinatorCalls>
  readonly #node: Handle<NodeCalls>
  readonly #closed = new AbortController()
  readonly #delay = new RecentDelay()
  readonly #stopTimeout = new StopTimeout(systemClock, () => process.exit(1))
  readonly #activity = new Activity()
  readonly #faults: PeerFaults
  readonly #synchronous: boolean
  /** Whether the strategy averages in rounds. Replicas in the same state may then have different optimizer states. */
  readonly #rounds: boolean
  #run: TrainingRun | undefined
  #reporter: Reporter | undefined
  #peers: Peers | undefined
  #roundCounts: RoundCountsProbe | undefined
  #session: SynchronousSession | undefined
  #asynchronous: AsynchronousSession | undefined
  /** The latest generation that this trainer has accepted. It need not be a member. */
  #group: GroupRecord | undefined
  /** The latest generation that this trainer has reported as unable to continue. */
  #brokenGeneration = 0
  /** This trainer never takes part in a generation below this one again. The fence only rises. */
  #fence = 0
  /** The cached hash of the model state. It is cleared whenever the fence rises. */
  #hash: Promise<string> | undefined
  #phase = 'opening'
  /** Whether the initial weights or a checkpoint are being loaded. */
  #loading = false
  /** The coordinator's latest description of an asynchronous job. A reply omits what has not changed since `version`. */
  #lastReply: HeartbeatReply = {}
  /** The checkpoint that this job resumes from. */
  #resume: SavedRun | undefined

  private constructor(
    context: ProcessContext<TrainerInit>,
    record: JobRecord,
    logger: Logger,
    host: Host,
    endpoint: BulkEndpoint,
    sharesMemory: boolean
  ) {
    this.#context = context
    this.#record = record
    this.#logger = logger
    this.#self = host.peer
    this.#endpoint = endpoint
    this.#sharesMemory = sharesMemory
    this.#coordinator = context.at(Coordinator, record.job)
    this.#node = context.at(Node, context.self, { node: context.self })
    const { synchronous, rounds } = strategyNamed(record.spec.strategy)
    this.#synchronous = synchronous
    this.#rounds = rounds ?? false
    this.#faults = new PeerFaults({
      endpoint,
      clock: systemClock,
      node: context.self,
      peers: () => this.#otherTrainers(),
      requestEviction: diagnosis => this.#sendFaultReport(diagnosis),
      signal: this.#closed.signal
    })
  }

  /** Starts the trainer's bulk endpoint and returns. The data and the model load in the background, and a failure is sent to the node. */
  static async open(context: ProcessContext<TrainerInit>): Promise<Trainer> {
    const record = jobRecord.decode(context.argument.job)
    const logger = processLogger()
    logger.debug(`using the ${nativeReport().level} kernels`)
    const identity = createIdentity()
    const node = context.at(Node, context.self, { node: context.self })
    const certify = () => node.call('certify', { job: record.job, slot: context.argument.slot, peer: identity.peer })
    const { mesh, certificate } = await certify()
    const { listen: addresses, announce = [], bulkPorts, fabrics } = context.argument
    const authority = savedAuthority(identity, mesh, certificate)
    keepCertified(authority, async () => (await certify()).certificate, { clock: systemClock, logger })
    const listening = (listen: string[]) => withIpv4Fallback(listen, all => createHost({ authority, listen: all, announce, logger }))
    const host = await onFreePort(addresses, bulkPorts?.endpoints ?? [0, 0], listening)
    const bound = host.listening().map(address => multiaddr(address))
    const ways = await availableTransports(fabrics, logger, bound)
    const trainer = new Trainer(
      context,
      record,
      logger,
      host,
      createBulkEndpoint(host.libp2p, {
        admitted: connection => host.admission(connection),
        listening: bound,
        ways,
        logger,
        onTravel: (peer, kind, reason) => {
          if (reason === undefined) logger.info(`exchanges with ${peer} by ${kind}`)
          else logger.warn(`a faster transport to ${peer} failed: ${reason.message}`)
        },
        ...(bulkPorts === undefined ? {} : { ports: bulkPorts.lanes })
      }),
      ways.some(way => way.kind === 'shm')
    )
    trainer.#roundCounts = await offerRoundCounts(host)
    void trainer.#start().catch(error => trainer.#fail(error, trainer.#run === undefined ? 'elsewhere' : 'restart'))
    return trainer
  }

  /**
   * Accepts a new generation. Call it only with a record that consensus has decided. Duplicates, older generations and generations below
   * the fence are ignored, so records may arrive in any order.
   *
   * The previous session ends before the new one starts. If the model is still loading, the new session starts when it has loaded. A
   * trainer that is not a member keeps its state and waits.
   */
  group(bytes: Uint8Array): void {
    const record = groupRecord.decode(bytes)
    if (record.generation <= (this.#group?.generation ?? 0) || record.generation < this.#fence) return
    this.#group = record
    this.#enterGeneration()
  }

  /**
   * Permanently stops all generations below `generation` on this trainer. The node must call it, and wait for it, before it votes on
   * `generation`.
   *
   * When it returns, no step of those generations is applied any more, their transfers are cancelled, and local steps that no averaging
   * round has committed are rolled back. A backward pass in progress may finish, but its gradients are discarded. {@link group} ignores
   * those generations from then on, so even if the vote fails, the trainer waits until `generation` or a later one is decided.
   *
   * It is idempotent and synchronous, and it does not affect an asynchronous job. The fence need not be stored, because a restarted process
   * has a new identity and is not a member of any earlier generation.
   */
  freeze(generation: number): void {
    if (generation > this.#fence) {
      this.#fence = generation
      this.#hash = undefined
    }
    if (this.#phase !== 'stopped' && this.#session !== undefined && this.#session.group.generation < generation) {
      this.#session.end()
      this.#phase = 'frozen'
    }
  }

  /**
   * Reports the trainer's progress and the hash of its state, from which the next generation's starting point is chosen.
   *
   * Call it only after {@link freeze}, because the state must not change while it is hashed. The report holds until the trainer enters a
   * generation at or above the fence. Hashing a large model takes seconds, so a slow answer does not mean that the trainer has hung.
   */
  async frozen(): Promise<FrozenState> {
    const run = this.#run
    const state = {
      trainer: this.#self,
      generation: this.#group?.generation ?? 0,
      initialised: run?.initialised ?? false,
      progress: this.#progress()
    }
    // A caller that times out and retries waits for the same computation.
    if (run?.initialised) this.#hash ??= run.hash(this.#rounds)
    return { ...state, hash: state.initialised ? await this.#hash! : '' }
  }

  /**
   * Permanently stops training and writes a checkpoint of the state that it stopped in. Call it when the job is stopped or preempted, and
   * shut the trainer down afterwards. It never enters another generation, and it exits by itself after `STOP_TIMEOUT_MS`.
   *
   * @throws GradmeshError if the trainer has no state yet, in which case it is not stopped, or if the run has diverged
   */
  async checkpoint(): Promise<LastCheckpoint> {
    if (this.#run?.initialised !== true) throw new GradmeshError('this trainer has no state to write yet')
    this.#fence = Number.MAX_SAFE_INTEGER
    this.#hash = undefined
    this.#session?.end()
    this.#asynchronous?.end()
    this.#phase = 'stopped'
    const record = this.#group
    const extra =
      this.#asynchronous?.checkpoint() ?? (record ? synchronousManifestFields(record) : { strategy: { name: this.#record.spec.strategy } })
    const written = await this.#stopTimeout.after(() => this.#reporter!.checkpoint(extra))
    return { ...written, samples: this.#asynchronous?.samples ?? this.#run.samples }
  }

  /** Hands over what only this trainer holds. Call it before a planned shutdown. In a synchronous job, every rank has the same state. */
  async leave(): Promise<void> {
    await this.#asynchronous?.leave()
  }

  status(): TrainerState {
    return {
      trainer: this.#self,
      phase: this.#phase,
      generation: this.#group?.generation ?? 0,
      progress: this.#progress(),
      channels: this.#peers?.transportCounts() ?? {},
      eventLoopDelay: this.#delay.read()
    }
  }

  #progress() {
    return this.#asynchronous?.progress() ?? this.#run?.progress ?? { step: 0, epoch: 0, position: 0 }
  }

  #isWorking(): boolean {
    // After the last epoch, the trainers wait for the final evaluation and checkpoint.
    const finishing = this.#phase === 'stopped' || this.#progress().epoch >= this.#record.spec.epochs
    return finishing || this.#loading || (this.#session ?? this.#asynchronous)?.busy === true
  }

  async #start(): Promise<void> {
    const { argument } = this.#context
    void this.#heartbeatLoop()
    if (argument.gpu !== undefined) await holdDevice(argument.gpu, { signal: this.#closed.signal })
    if (argument.resume !== undefined) this.#resume = await readSavedRun(argument.resume)
    const run = await TrainingRun.open({
      job: this.#record,
      provider: argument.provider,
      threads: 1,
      folder: argument.folder,
      ...argument.data,
      signal: this.#closed.signal
    })
    this.#reporter = new Reporter({
      run,
      evaluator: host(evaluatorOn(run), this.#record.job, this.#self, this.#logger),
      self: this.#self,
      node: this.#context.self,
      logger: this.#logger,
      channels: () => this.#peers?.transportCounts() ?? {},
      send: notice => this.#notifyNode(notice),
      loadInitialState: (checkpoint, signal) => {
        this.#loading = true
        return this.#loadInitialState(run, checkpoint, signal).finally(() => {
          this.#loading = false
        })
      }
    })
    this.#peers = new Peers({
      endpoint: this.#endpoint,
      self: this.#self,
      logger: this.#logger,
      onMessage: (from, message) => {
        this.#session?.message(from, message)
        this.#asynchronous?.message(from, message)
      },
      onChange: (peer, connected) => {
        this.#asynchronous?.channelChanged(peer)
        if (!connected) this.#session?.channelLost(peer)
      },
      onAlone: () => this.#cannotConnect(this.#otherTrainers().map(peer => peer.trainer)),
      onStall: peer => this.#faults.report([peer], STALL_REASON)
    })
    this.#run = run
    this.#phase = 'ready'
    this.#delay.reset()
    this.#enterGeneration()
  }

  async #heartbeatLoop(): Promise<void> {
    const { signal } = this.#closed
    while (!signal.aborted) {
      await this.#sendHeartbeat()
      const waits = this.#phase === 'ready' || this.#phase === 'frozen' || this.#phase === 'opening'
      // The pause rejects only when the trainer closes, which also ends the loop.
      await pause(systemClock, waits ? WAITING_HEARTBEAT_INTERVAL_MS : HEARTBEAT_INTERVAL_MS, signal).catch(() => {})
    }
  }

  async #sendHeartbeat(): Promise<void> {
    const { signal } = this.#closed
    try {
      const reply = await this.#coordinator.call(
        'enrol',
        {
          member: {
            trainer: this.#self,
            node: this.#context.self,
            slot: this.#context.argument.slot,
            endpoints: this.#endpoint.endpoints().slice(0, MAX_ENDPOINTS)
          },
          generation: this.#synchronous ? (this.#group?.generation ?? 0) : this.#asynchronous?.holdsState === true ? 1 : 0,
          ...(this.#phase === 'frozen' && { fence: this.#fence }),
          ...(this.#brokenGeneration === this.#group?.generation && { broken: true }),
          progress: this.#progress(),
          ready: this.#run !== undefined && this.#phase !== 'failed',
          ...(this.#lastReply.version === undefined ? {} : { version: this.#lastReply.version }),
          probed: this.#faults.probationPassed,
          ...this.#reporter?.latest,
          ...this.#activity.report(systemClock.now(), {
            step: this.#progress().step,
            working: this.#isWorking(),
            bytesReceived: this.#peers?.payloadBytesReceived() ?? 0,
            ...this.#reporter?.latest
          })
        },
        { signal, deadline: 2000 }
      )
      this.#handleHeartbeatReply(reply)
    } catch (error) {
      this.#logger.debug(`a heartbeat to the coordinator failed: ${error instanceof Error ? error.message : error}`)
    }
  }

  #handleHeartbeatReply(update: HeartbeatReply): void {
    this.#faults.followProbation(update.probe)
    if (update.group !== undefined) this.group(update.group)
    const reply = update.version === this.#lastReply.version ? { ...this.#lastReply, ...update } : update
    if (reply.version !== undefined) this.#lastReply = reply
    if (this.#synchronous || reply.founders === undefined || this.#run === undefined || this.#phase === 'stopped') return
    const session = this.#asynchronous
    // If all trainers with a state died before this one received it, the coordinator makes it an initial member, and it starts over.
    const startsOver = session !== undefined && !session.holdsState && !session.founder && reply.founders.includes(this.#self)
    if (session !== undefined && !startsOver) session.peers(reply.peers ?? [], reply.step ?? 0)
    else if (this.#phase === 'ready' || startsOver) {
      session?.end()
      this.#asynchronous = undefined
      this.#phase = 'training'
      void this.#beginAsynchronous(reply, reply.founders).catch(error => this.#fail(error, 'restart'))
    }
  }

  #sessionInit(): SessionInit {
    return {
      run: this.#run!,
      self: this.#self,
      peers: this.#peers!,
      reporter: this.#reporter!,
      clock: systemClock,
      random: createRng(`${this.#record.spec.seed}/${this.#self}`),
      logger: this.#logger,
      sharesMemory: this.#sharesMemory,
      roundCounts: this.#roundCounts!,
      fault: (trainer, error) => this.#reportBrokenGeneration(trainer, error),
      unreachable: trainers => this.#cannotConnect(trainers)
    }
  }

  async #beginAsynchronous(reply: HeartbeatReply, founders: string[]): Promise<void> {
    // Only initial members load the checkpoint. A trainer that joins later receives its parameters from a neighbour.
    if (reply.checkpoint !== undefined && founders.includes(this.#self)) await this.#useCheckpoint(reply.checkpoint)
    const session = this.#asynchronousSession(founders)
    this.#asynchronous = session
    session.peers(reply.peers ?? [], reply.step ?? 0)
    await session.begin()
  }

  #asynchronousSession(founders: string[]): AsynchronousSession {
    try {
      return new AsynchronousSession(this.#sessionInit(), founders, this.#resume)
    } catch (error) {
      return this.#failJobIfInputInvalid(error)
    }
  }

  /** Starts a session for the latest generation. It checks the fence again, because that may have risen while the model was loading. */
  #enterGeneration(): void {
    const record = this.#group
    if (this.#run === undefined || record === undefined || record.generation < this.#fence) return
    const before = this.#session
    if (before?.group.generation === record.generation) return
    before?.end()
    this.#session = undefined
    if (!record.members.some(m => m.trainer === this.#self)) {
      this.#phase = 'ready'
      return
    }
    this.#phase = 'training'
    const session = new SynchronousSession(this.#sessionInit(), record, before)
    this.#session = session
    session.begin().catch(error => {
      if (this.#session === session && !session.over) this.#reportBrokenGeneration('', error as Error)
    })
  }

  /** Tells the coordinator that this generation cannot continue, so that it forms another one. */
  #reportBrokenGeneration(trainer: string, error: Error): void {
    const generation = this.#generation()
    if (generation === undefined || error instanceof FencedError) return
    this.#logger.warn(`generation ${generation} cannot continue${trainer === '' ? '' : ` with ${trainer}`}: ${error.message}`)
    if (error instanceof StalledError) this.#faults.report([trainer], STALL_REASON)
    this.#brokenGeneration = generation
    this.#sendFaultReport({ unreachable: [], reachable: [], reason: error.message })
  }

  #cannotConnect(trainers: string[]): void {
    if (trainers.length === 0) return
    const problem = trainers.map(trainer => this.#peers?.problem(trainer)).find(problem => problem !== undefined) ?? 'no response'
    this.#logger.warn(`cannot connect to ${trainers.join(', ')}: ${problem}`)
    this.#faults.report(trainers, problem)
  }

  #sendFaultReport(diagnosis: Diagnosis): void {
    const generation = this.#generation()
    if (generation === undefined) return
    const report = { ...diagnosis, generation, trainer: this.#self, reason: diagnosis.reason.slice(0, MAX_REASON) }
    // A fault that lasts is reported again, and a broken generation is part of every heartbeat.
    this.#coordinator
      .call('complain', report, { signal: this.#closed.signal })
      .catch(error => this.#logger.debug(`the coordinator did not receive a fault report: ${error.message}`))
  }

  #generation(): number | undefined {
    return this.#synchronous ? this.#group?.generation : 1
  }

  #otherTrainers(): JobPeer[] {
    const all: JobPeer[] = (this.#synchronous ? this.#group?.members : this.#lastReply.peers) ?? []
    return all.filter(peer => peer.trainer !== this.#self)
  }

  /** Loads the state that the job starts from: a checkpoint if there is one, and otherwise the initial weights for the seed. */
  async #loadInitialState(run: TrainingRun, checkpoint?: string, signal?: AbortSignal): Promise<void> {
    if (checkpoint !== undefined) await this.#useCheckpoint(checkpoint)
    signal?.throwIfAborted()
    const saved = this.#resume
    if (saved === undefined) return run.fromSeed()
    // The divergence limit derives from the first loss, which resuming on the same data must not raise.
    if (saved.data === this.#record.fingerprint.digest) run.initialLoss = saved.initialLoss ?? run.initialLoss
    await run
      .restore(saved.state, saved.progress, saved.strategy.name === this.#record.spec.strategy, signal)
      .catch(error => this.#failJobIfInputInvalid(error))
  }

  /**
   * Rethrows an error. An invalid starting checkpoint would fail on every trainer, so it first fails the whole job instead of retrying.
   * Running out of memory is local and may be temporary, so it does not fail the job.
   */
  #failJobIfInputInvalid(error: unknown): never {
    if (error instanceof GradmeshError && error.exitCode === 2 && !(error instanceof TooLargeError)) this.#fail(error, 'nothing')
    throw error
  }

  async #useCheckpoint(checkpoint: string): Promise<void> {
    const options = { deadline: FILES_TIMEOUT_MS, signal: this.#closed.signal }
    this.#resume = await readSavedRun(await this.#node.call('locate', { job: this.#record.job, checkpoint }, options))
  }

  async #notifyNode(notice: TrainerNotice): Promise<unknown> {
    // The result of a failed job takes its step from the coordinator, which may have last heard of it many steps ago.
    if (notice.type === 'failed' && notice.mends === 'nothing') await this.#sendHeartbeat()
    return await this.#node.call(
      'notice',
      { job: this.#record.job, slot: this.#context.argument.slot, trainer: this.#self, notice },
      notice.type === 'files' ? { deadline: FILES_TIMEOUT_MS } : {}
    )
  }

  #fail(error: unknown, mends: Remedy): void {
    if (this.#phase === 'failed') return
    this.#phase = 'failed'
    this.#session?.end()
    const message = error instanceof Error ? error.message : String(error)
    this.#logger.error(message)
    // If the node cannot be notified, exiting is the only way to show it that this trainer has stopped working.
    this.#notifyNode({ type: 'failed', message, mends }).catch(() => process.exit(1))
  }
}
