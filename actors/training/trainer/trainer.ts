import { multiaddr } from '@multiformats/multiaddr'
import { createRng, FencedError, GradmeshError, type Logger, pause, systemClock, TooLargeError } from '../../../common/index.ts'
import { availableTransports, type BulkEndpoint, createBulkEndpoint, STALL_TIMEOUT_MS, StalledError } from '../../../mesh/bulk/index.ts'
import { createHost, createIdentity, type Host, savedAuthority } from '../../../mesh/index.ts'
import { nativeReport } from '../../../native/index.ts'
import { type Handle, host, type ProcessContext } from '../../runtime/index.ts'
import { Coordinator, Node } from '../actors.ts'
import { extraOf, readSavedRun, type SavedRun } from '../checkpoint/saved-run.ts'
import type { CoordinatorCalls, HeartbeatReply } from '../job/definition.ts'
import { type GroupRecord, groupRecord, type JobRecord, jobRecord, MAX_ENDPOINTS, MAX_REASON } from '../job/records.ts'
import type { NodeCalls } from '../node/definition.ts'
import { RecentDelay } from '../recent-delay.ts'
import { strategyNamed } from '../strategies/index.ts'
import { Activity } from './activity.ts'
import type { FrozenState, LastCheckpoint, Remedy, TrainerInit, TrainerNotice, TrainerState } from './definition.ts'
import { holdDevice } from './device-hold.ts'
import { evaluatorOn } from './evaluator.ts'
import { AsynchronousSession } from './loops/asynchronous.ts'
import { offerRoundCounts, type RoundCountsProbe } from './loops/round-counts.ts'
import { type SessionInit, SynchronousSession } from './loops/synchronous.ts'
import { onFreePort, onThoseLeft } from './network/bulk-ports.ts'
import { keepCertified } from './network/certificate-renewal.ts'
import { type Diagnosis, type JobPeer, PeerFaults } from './network/peer-faults.ts'
import { Peers } from './network/peers.ts'
import { processLogger } from './process-logger.ts'
import { Reporter } from './reporter.ts'
import { TrainingRun } from './run.ts'
import { Dismissal } from './stop-timeout.ts'

/** Between two signs of life to the job, ms. */
const ENROL_INTERVAL = 500
/** While the job has not begun, or a generation is awaited, trainers ask more often, ms. */
const IDLE_INTERVAL = 100
/** Its node reads files whole before it offers them, and may have to fetch them first, ms. */
const FILES_DEADLINE = 300_000
const STALL_REASON = `a transfer made no progress for ${STALL_TIMEOUT_MS / 1000} s`

/** One trainer: holds a device, a training run, and its part in the group. */
export class Trainer {
  readonly #context: ProcessContext<TrainerInit>
  readonly #record: JobRecord
  readonly #logger: Logger
  readonly #self: string
  readonly #endpoint: BulkEndpoint
  readonly #sharesMemory: boolean
  readonly #crew: Handle<CoordinatorCalls>
  readonly #node: Handle<NodeCalls>
  readonly #closed = new AbortController()
  readonly #delay = new RecentDelay()
  readonly #dismissal = new Dismissal(systemClock, () => process.exit(1))
  readonly #activity = new Activity()
  readonly #faults: PeerFaults
  readonly #synchronous: boolean
  /** Replicas in the same state may differ in their optimizers. */
  readonly #rounds: boolean
  #run: TrainingRun | undefined
  #reporter: Reporter | undefined
  #peers: Peers | undefined
  #roundCounts: RoundCountsProbe | undefined
  #session: SynchronousSession | undefined
  #asynchronous: AsynchronousSession | undefined
  #group: { record: GroupRecord } | undefined
  /** The generation in which a channel broke last. */
  #broken = 0
  /** Generations below this one are over for this trainer. */
  #fence = 0
  /** Of the state that it stands still with, since the fence was raised. */
  #hash: Promise<string> | undefined
  #phase = 'opening'
  /** Whether the initial weights or a checkpoint are being loaded. */
  #loading = false
  /** What the job's crew last said of an asynchronous job. */
  #told: HeartbeatReply = {}
  /** The checkpoint this job goes on from. */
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
    this.#crew = context.at(Coordinator, record.job)
    this.#node = context.at(Node, context.self, { node: context.self })
    const { synchronous, rounds } = strategyNamed(record.spec.strategy)
    this.#synchronous = synchronous
    this.#rounds = rounds ?? false
    this.#faults = new PeerFaults({
      endpoint,
      clock: systemClock,
      node: context.self,
      peers: () => this.#otherTrainers(),
      complain: diagnosis => this.#sendComplaint(diagnosis),
      signal: this.#closed.signal
    })
  }

  /** Brings the trainer's endpoint up and lets the rest follow in the background. */
  static async open(context: ProcessContext<TrainerInit>): Promise<Trainer> {
    const record = jobRecord.decode(context.argument.job)
    const logger = processLogger()
    logger.debug(`kernels for ${nativeReport().level}`)
    const identity = createIdentity()
    const node = context.at(Node, context.self, { node: context.self })
    const certify = () => node.call('certify', { job: record.job, slot: context.argument.slot, peer: identity.peer })
    const { mesh, certificate } = await certify()
    const { listen: addresses, announce = [], bulkPorts, fabrics } = context.argument
    const authority = savedAuthority(identity, mesh, certificate)
    keepCertified(authority, async () => (await certify()).certificate, { clock: systemClock, logger })
    const listening = (listen: string[]) => onThoseLeft(listen, all => createHost({ authority, listen: all, announce, logger }))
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
          else logger.warn(`a fast way to ${peer} failed: ${reason.message}`)
        },
        ...(bulkPorts === undefined ? {} : { ports: bulkPorts.lanes })
      }),
      ways.some(way => way.kind === 'shm')
    )
    trainer.#roundCounts = await offerRoundCounts(host)
    void trainer.#work().catch(error => trainer.#fail(error, trainer.#run === undefined ? 'elsewhere' : 'restart'))
    return trainer
  }

  group(bytes: Uint8Array): void {
    const record = groupRecord.decode(bytes)
    if (record.generation <= (this.#group?.record.generation ?? 0) || record.generation < this.#fence) return
    this.#group = { record }
    this.#enter()
  }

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

  async frozen(): Promise<FrozenState> {
    const run = this.#run
    const state = {
      trainer: this.#self,
      generation: this.#group?.record.generation ?? 0,
      initialised: run?.initialised ?? false,
      progress: this.#progress()
    }
    // Who asks again because it takes long waits for the same one.
    if (run?.initialised) this.#hash ??= run.hash(this.#rounds)
    return { ...state, hash: state.initialised ? await this.#hash! : '' }
  }

  async checkpoint(): Promise<LastCheckpoint> {
    if (this.#run?.initialised !== true) throw new GradmeshError('this trainer has no state to write yet')
    this.#fence = Number.MAX_SAFE_INTEGER
    this.#hash = undefined
    this.#session?.end()
    this.#asynchronous?.end()
    this.#phase = 'stopped'
    const record = this.#group?.record
    const extra = this.#asynchronous?.checkpoint() ?? (record ? extraOf(record) : { strategy: { name: this.#record.spec.strategy } })
    const written = await this.#dismissal.after(() => this.#reporter!.checkpoint(extra))
    return { ...written, samples: this.#asynchronous?.samples ?? this.#run.samples }
  }

  /** Of a synchronous job every rank holds the same. */
  async leave(): Promise<void> {
    await this.#asynchronous?.leave()
  }

  status(): TrainerState {
    return {
      trainer: this.#self,
      phase: this.#phase,
      generation: this.#group?.record.generation ?? 0,
      progress: this.#progress(),
      channels: this.#peers?.ways() ?? {},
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

  async #work(): Promise<void> {
    const { argument } = this.#context
    void this.#enrol()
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
      channels: () => this.#peers?.ways() ?? {},
      send: notice => this.#notice(notice),
      initial: (checkpoint, signal) => {
        this.#loading = true
        return this.#initial(run, checkpoint, signal).finally(() => {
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
        this.#asynchronous?.channelChanged(peer, connected)
        if (!connected) this.#session?.channelLost(peer)
      },
      onAlone: () => this.#cannotConnect(this.#otherTrainers().map(peer => peer.trainer)),
      onStall: peer => this.#faults.report([peer], STALL_REASON)
    })
    this.#run = run
    this.#phase = 'ready'
    this.#delay.reset()
    this.#enter()
  }

  /** Signs of life, and what the job answers to them. */
  async #enrol(): Promise<void> {
    const { signal } = this.#closed
    while (!signal.aborted) {
      await this.#sendHeartbeat()
      const waits = this.#phase === 'ready' || this.#phase === 'frozen' || this.#phase === 'opening'
      await pause(systemClock, waits ? IDLE_INTERVAL : ENROL_INTERVAL, signal).catch(() => {})
    }
  }

  async #sendHeartbeat(): Promise<void> {
    const { signal } = this.#closed
    try {
      const reply = await this.#crew.call(
        'enrol',
        {
          member: {
            trainer: this.#self,
            node: this.#context.self,
            slot: this.#context.argument.slot,
            endpoints: this.#endpoint.endpoints().slice(0, MAX_ENDPOINTS)
          },
          generation: this.#synchronous ? (this.#group?.record.generation ?? 0) : this.#asynchronous?.holdsState === true ? 1 : 0,
          ...(this.#phase === 'frozen' && { fence: this.#fence }),
          ...(this.#broken === this.#group?.record.generation && { broken: true }),
          progress: this.#progress(),
          ready: this.#run !== undefined && this.#phase !== 'failed',
          ...(this.#told.version === undefined ? {} : { version: this.#told.version }),
          probed: this.#faults.probationPassed,
          ...this.#reporter?.told,
          ...this.#activity.report(systemClock.now(), {
            step: this.#progress().step,
            working: this.#isWorking(),
            bytesReceived: this.#peers?.payloadBytesReceived() ?? 0,
            ...this.#reporter?.told
          })
        },
        { signal, deadline: 2000 }
      )
      this.#follow(reply)
    } catch (error) {
      this.#logger.debug(`the job's actor did not answer: ${error instanceof Error ? error.message : error}`)
    }
  }

  #follow(news: HeartbeatReply): void {
    this.#faults.followProbation(news.probe)
    if (news.group !== undefined) this.group(news.group)
    const reply = news.version === this.#told.version ? { ...this.#told, ...news } : news
    if (reply.version !== undefined) this.#told = reply
    if (this.#synchronous || reply.founders === undefined || this.#run === undefined || this.#phase === 'stopped') return
    const session = this.#asynchronous
    // A newcomer whose donors all died before they gave it anything is made a founder: what it waited for never comes.
    const refounded = session !== undefined && !session.holdsState && !session.founder && reply.founders.includes(this.#self)
    if (session !== undefined && !refounded) session.peers(reply.peers ?? [], reply.step ?? 0)
    else if (this.#phase === 'ready' || refounded) {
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
      fault: (trainer, error) => this.#complain(trainer, error),
      unreachable: trainers => this.#cannotConnect(trainers)
    }
  }

  async #beginAsynchronous(reply: HeartbeatReply, founders: string[]): Promise<void> {
    // A newcomer takes up what its neighbours hold.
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
      return this.#unfounded(error)
    }
  }

  /** Enters the latest generation, if this trainer is ready for it. */
  #enter(): void {
    const record = this.#group?.record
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
      if (this.#session === session && !session.over) this.#complain('', error as Error)
    })
  }

  /** Tells the coordinator that this generation cannot continue, so that it forms another one. */
  #complain(trainer: string, error: Error): void {
    const generation = this.#generation()
    if (generation === undefined || error instanceof FencedError) return
    this.#logger.warn(`generation ${generation} cannot continue${trainer === '' ? '' : ` with ${trainer}`}: ${error.message}`)
    if (error instanceof StalledError) this.#faults.report([trainer], STALL_REASON)
    this.#broken = generation
    this.#sendComplaint({ unreachable: [], reachable: [], reason: error.message })
  }

  #cannotConnect(trainers: string[]): void {
    if (trainers.length === 0) return
    const problem = trainers.map(trainer => this.#peers?.problem(trainer)).find(problem => problem !== undefined) ?? 'nothing answers'
    this.#logger.warn(`cannot connect to ${trainers.join(', ')}: ${problem}`)
    this.#faults.report(trainers, problem)
  }

  #sendComplaint(diagnosis: Diagnosis): void {
    const generation = this.#generation()
    if (generation === undefined) return
    const complaint = { ...diagnosis, generation, trainer: this.#self, reason: diagnosis.reason.slice(0, MAX_REASON) }
    // A fault that lasts is reported again, and a broken generation is part of every heartbeat.
    this.#crew
      .call('complain', complaint, { signal: this.#closed.signal })
      .catch(error => this.#logger.debug(`the coordinator did not receive a fault report: ${error.message}`))
  }

  #generation(): number | undefined {
    return this.#synchronous ? this.#group?.record.generation : 1
  }

  #otherTrainers(): JobPeer[] {
    const all: JobPeer[] = (this.#synchronous ? this.#group?.record.members : this.#told.peers) ?? []
    return all.filter(peer => peer.trainer !== this.#self)
  }

  /** Brings a run to where its job begins: the checkpoint it goes on from, or the seed. */
  async #initial(run: TrainingRun, checkpoint?: string, signal?: AbortSignal): Promise<void> {
    if (checkpoint !== undefined) await this.#useCheckpoint(checkpoint)
    signal?.throwIfAborted()
    const saved = this.#resume
    if (saved === undefined) return run.fromSeed()
    // The divergence limit derives from the first loss, which resuming on the same data must not raise.
    if (saved.data === this.#record.fingerprint.digest) run.initialLoss = saved.initialLoss ?? run.initialLoss
    await run
      .restore(saved.state, saved.progress, saved.strategy.name === this.#record.spec.strategy, signal)
      .catch(error => this.#unfounded(error))
  }

  /** Where what the job begins from is wrong itself, every trainer would find so each time: it ends with the reason. Too little memory is this machine's, and now. */
  #unfounded(error: unknown): never {
    if (error instanceof GradmeshError && error.exitCode === 2 && !(error instanceof TooLargeError)) this.#fail(error, 'nothing')
    throw error
  }

  async #useCheckpoint(checkpoint: string): Promise<void> {
    const options = { deadline: FILES_DEADLINE, signal: this.#closed.signal }
    this.#resume = await readSavedRun(await this.#node.call('locate', { job: this.#record.job, checkpoint }, options))
  }

  async #notice(notice: TrainerNotice): Promise<unknown> {
    // The result of a failed job takes its step from the coordinator, which may have last heard of it many steps ago.
    if (notice.type === 'failed' && notice.mends === 'nothing') await this.#sendHeartbeat()
    return await this.#node.call(
      'notice',
      { job: this.#record.job, slot: this.#context.argument.slot, trainer: this.#self, notice },
      notice.type === 'files' ? { deadline: FILES_DEADLINE } : {}
    )
  }

  #fail(error: unknown, mends: Remedy): void {
    if (this.#phase === 'failed') return
    this.#phase = 'failed'
    this.#session?.end()
    const message = error instanceof Error ? error.message : String(error)
    this.#logger.error(message)
    // A node that cannot be told must not keep a trainer that does nothing.
    this.#notice({ type: 'failed', message, mends }).catch(() => process.exit(1))
  }
}
