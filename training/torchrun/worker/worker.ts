import { join } from 'node:path'
import { setTimeout as sleep } from 'node:timers/promises'
import pLimit from 'p-limit'
import type { ProcessContext } from '../../../actors/index.ts'
import { FencedError, GradmeshError, UnreachableError } from '../../../common/index.ts'
import { hasProject, WorkingFolder } from '../../../files/index.ts'
import { named, openPrivateFolder, PROJECT_FILE, WORK_FOLDER, withLocalPaths } from '../../../files/projects/index.ts'
import { Coordinator } from '../../../jobs/actors.ts'
import type { FrozenState, LastCheckpoint, WorkerState } from '../../../jobs/index.ts'
import { openEnvironment, warnOfOtherPackages } from '../../../jobs/python/index.ts'
import { countOf, FRESH_START, groupRecord, locationOf, originalNodeOf, type Score } from '../../../jobs/records.ts'
import type { JobEvent } from '../../../jobs/types.ts'
import { Heartbeats, Notices, RecentDelay, ScriptOutput } from '../../../jobs/worker-process/index.ts'
import { createIdentity } from '../../../mesh/index.ts'
import { type Log, readLeftBehind } from '../../engines/pytorch/index.ts'
import { holdDevice } from '../../trainer/device-hold.ts'
import { type ScriptRecord, scriptRecord } from '../records.ts'
import { LocalDisk } from '../restarts/local-disk.ts'
import { describeLoss } from '../restarts/messages.ts'
import { CHECKPOINT_VARIABLE } from '../types.ts'
import { Attempt } from './attempt.ts'
import { type Addressed, type Counts, type LeaderCalls, type Prepared, type ScriptInit, ScriptWorker } from './calls.ts'
import type { Project } from './launch.ts'
import { Leader, type LeaderInit } from './leader.ts'
import { RankFiles } from './rank-files.ts'
import { devicesOf, isComplete, membersOf, type Rank, ranksOf } from './ranks-core.ts'
import { ScoreWatch } from './score-watch.ts'

/** A call of `suspend` returns after this long, so that its caller notices if the leader has become unreachable. */
const SUSPEND_POLL_MS = 1000
const SUSPEND_TIMEOUT_MS = 5000
/** A worker that has been asked to leave exits after this long, in case its node does not stop it. */
const LEAVE_TIMEOUT_MS = 60_000
const FETCH_TIMEOUT_MS = 12 * 3_600_000

/** Holds one device for a script job. It follows the job's generations, leads those in which it has rank 0, and answers their leaders. */
export class Worker extends Notices {
  readonly #context: ProcessContext<ScriptInit>
  readonly #record: ScriptRecord
  readonly #output: ScriptOutput
  readonly #score: ScoreWatch
  readonly #delay = new RecentDelay()
  /** Attempts replace one another in turn. */
  readonly #inTurn = pLimit(1)
  #project: Project | undefined
  #files: RankFiles | undefined
  #generation = 0
  #ranks: Rank[] = []
  #leader: Leader | undefined
  #attempt: Attempt | undefined
  #counts: Counts | undefined
  /** The latest attempt in which this worker has run the script. */
  #lastRun: Attempt | undefined
  #snapshots = 0
  /** When this worker last saved the script's work, which identifies that save. */
  #savedAt: number | undefined
  #isLeaving = false

  constructor(context: ProcessContext<ScriptInit>) {
    const record = scriptRecord.decode(context.argument.job)
    super(context, record.job, createIdentity().peer)
    this.#context = context
    this.#record = record
    this.#score = new ScoreWatch(record.spec.score)
    const { folder, slot } = context.argument
    this.#output = new ScriptOutput({ job: record.job, folder, node: context.self, slot, send: events => this.#send(events) })
    this.#open().catch(error => this.fail(error.message, 'elsewhere'))
  }

  /** Accepts a generation. The script keeps running if its ranks are the same, as they are after a change of voters. */
  group(bytes: Uint8Array): void {
    const { generation, members } = groupRecord.decode(bytes)
    if (generation <= this.#generation) return
    const ranks = ranksOf(members, originalNodeOf(this.#record))
    this.#generation = generation
    this.#ranks = ranks
    if (this.#leader?.continueWith(ranks)) return
    const previous = this.#leader?.end()
    if (ranks[0]!.trainer !== this.caller.trainer || !isComplete(ranks, this.#record.spec) || this.#isLeaving) return
    this.#leader = new Leader(this.#leaderInit(ranks), previous)
    this.#leader.ended.catch(error => this.fail(error.message, 'restart'))
  }

  /** A script's state is in its snapshots, so all members of a generation are equal. */
  frozen(): FrozenState {
    return {
      trainer: this.caller.trainer,
      generation: this.#generation,
      initialised: this.#generation > 0,
      hash: '',
      progress: FRESH_START
    }
  }

  /** Stops the script on all ranks. @throws GradmeshError if it has never saved anything */
  async checkpoint(mayDecline = false): Promise<LastCheckpoint | null> {
    // A spare worker that has joined a running script knows no leader.
    if (mayDecline && this.#attempt === undefined) return null
    await this.leave()
    const [name] = await this.node.call('checkpoints', { job: this.#record.job })
    // A plain script knows nothing of that folder, and saves in its project.
    if (name === undefined && this.#record.spec.isPlain) return null
    if (name === undefined) throw new GradmeshError(`the script has saved nothing in ${CHECKPOINT_VARIABLE}`)
    return { name, step: 0, samples: 0 }
  }

  async leave(): Promise<void> {
    this.#isLeaving = true
    await this.#leader?.end()
    await this.#endAttempt()
    setTimeout(() => process.exit(1), LEAVE_TIMEOUT_MS)
  }

  status(): WorkerState {
    const phase = this.#attempt?.isRunning ? 'running' : 'ready'
    const { trainer } = this.caller
    return { trainer, phase, generation: this.#generation, progress: FRESH_START, channels: {}, eventLoopDelay: this.#delay.read() }
  }

  prepare(from: string, request: Parameters<LeaderCalls['prepare']>[0]): Promise<Prepared> {
    return this.#inTurn(async () => {
      const { attempt: id, generation, members, trainer } = request
      const [ranks, project] = [this.#ranks, this.#project]
      const self = ranks.find(rank => rank.trainer === this.caller.trainer)
      if (self?.trainer !== trainer || members !== membersOf(ranks) || from !== ranks[0]!.node || project === undefined) {
        throw new UnreachableError(`the worker in ${this.caller.slot} is not in generation ${generation}`)
      }
      if (generation < (this.#attempt?.generation ?? 0)) throw new FencedError(`generation ${generation} is over`)
      // A service manager sends SIGTERM to the script too. That is not a failure of the script.
      if (this.#isLeaving || !(await this.node.call('stays', null))) throw new UnreachableError(`${this.#context.self} is stopping`)
      await this.#endAttempt(ranks[0])
      const job = this.#record.job
      const locate = async (checkpoint: string) =>
        (await this.node.call('locate', { job, checkpoint }, { deadline: FETCH_TIMEOUT_MS })).state
      const worker = this.#context.argument
      const attempt = new Attempt({
        id,
        generation,
        ranks,
        self,
        record: this.#record,
        worker,
        project,
        files: this.#files!,
        locate,
        output: this.#output,
        score: this.#score,
        onFullDisk: cause => this.#leaveForRoom(cause),
        onSecret: path => this.#log('warn', [`${path} in the checkpoint folder has a secret, so it is left out of the job's results`])
      })
      this.#attempt = attempt
      const snapshots = await this.node.call('checkpoints', { job })
      const cost = this.#lastRun?.counts?.restarts === this.#counts?.restarts ? this.#lastRun?.cost : undefined
      return { ...(await attempt.reservePort()), snapshots, ...(cost && { cost }), ...(this.#counts && { counts: this.#counts }) }
    })
  }

  /** Returns the attempt that a call is about. @throws FencedError if another one has replaced it */
  attempt(from: string, { trainer, attempt }: Addressed): Attempt {
    if (trainer !== this.caller.trainer) throw new UnreachableError(`the worker in ${this.caller.slot} has been restarted`)
    if (this.#attempt?.id !== attempt || this.#attempt.leader.node !== from) throw new FencedError('another attempt has begun')
    return this.#attempt
  }

  async suspend({ attempt }: Addressed): Promise<boolean> {
    if (this.#leader?.attempt !== attempt) return true
    return await Promise.race([this.#leader.end().then(() => true), sleep(SUSPEND_POLL_MS, false)])
  }

  async #open(): Promise<void> {
    const { self, argument } = this.#context
    const { job, slot, trainer } = this.caller
    // The node needs this worker's id to pass on generations, and to report its exit.
    await this.node.call('certify', { job, slot, peer: trainer })
    const member = { trainer, node: self, slot, endpoints: [] }
    const heartbeats = new Heartbeats(this.#context.at(Coordinator, job), {
      isWaiting: () => this.#attempt?.hasEnded ?? this.#generation === 0,
      heartbeat: () => {
        const restarts = this.#attempt?.counts ?? this.#counts
        const waits = this.#leader?.waits
        const scriptScore = this.#score.printed
        const script = {
          ...(waits !== undefined && { waits }),
          ...(restarts && { restarts }),
          ...(scriptScore && { scriptScore }),
          ...(this.#savedAt !== undefined && { saveId: this.#savedAt })
        }
        return { member, generation: this.#generation, progress: FRESH_START, ready: this.#project !== undefined, busy: true, ...script }
      },
      onReply: ({ group, restarts }) => {
        // The job's account remembers the counts while the job has no workers.
        if (restarts !== undefined && restarts.restarts > (this.#counts?.restarts ?? -1)) this.#counts = restarts
        if (group === undefined) return
        // The coordinator may follow another branch than this node. If the call fails, the next reply has the group again.
        this.node.call('accepts', group).then(
          isOwn => isOwn && this.group(group),
          () => {}
        )
      }
    })
    void heartbeats.run(this.failed)
    const gpu = argument.gpus[slot.slice(self.length + 1)]
    if (gpu !== undefined) await holdDevice(gpu)
    const { spec, submitter, upload } = this.#record
    const options = { folder: argument.folder, log: this.#log }
    const archive = join(argument.folder, PROJECT_FILE)
    const place = { folder: argument.folder, name: `${WORK_FOLDER}-node`, places: argument.python.places }
    const copy = await openPrivateFolder({
      ...place,
      archive,
      origin: spec.project,
      upload: upload?.folder,
      isIsolated: spec.privateFolder
    })
    const working = await WorkingFolder.open({
      ...copy,
      ...options,
      args: withLocalPaths(spec.args, copy),
      location: locationOf(this.#record, self),
      node: self,
      store: this,
      isUnwatched: spec.noPython,
      joinsAppended: true,
      command: { words: [spec.script, ...spec.args], variable: name => this.#project?.env[name] },
      keepsLocalFiles: hasProject(this.#record)
    })
    this.#files = new RankFiles(working, argument.folder, () => this.#nameReads(working))
    const node = { ...argument.python, fetchWheels: this.fetchWheels }
    const python = await openEnvironment(spec, node, { ...options, self }).catch(error => this.failToInstall(error))
    if (python === undefined) return
    const packages = await warnOfOtherPackages(python, { self, submitter }, options)
    const acceptsOthers = spec.acceptDifferences || spec.requirements !== undefined
    const left = self === originalNodeOf(this.#record) ? undefined : await readLeftBehind(argument.folder)
    this.#project = { ...copy, ...python, left, packages: acceptsOthers ? undefined : packages }
  }

  /** Rank 0 may continue from a checkpoint that the ranks on other machines lack. */
  async #nameReads({ sideEffects, snapshot }: WorkingFolder): Promise<void> {
    const { self } = this.#context
    if (self !== originalNodeOf(this.#record) || this.#ranks.every(({ node }) => node === self)) return
    const results = (await sideEffects.reads.take(snapshot)).flatMap(({ entry, isResult }) => (isResult ? entry.path : []))
    if (results.length === 0) return
    const cause = `the script has read ${named(results)} of an earlier job on ${self}, which has not travelled`
    this.#log('warn', [`${cause}; if the ranks on other machines need that too, pass --share ${results[0]}`])
  }

  /** Stops this rank's script. Unless its leader is `next` too, that leader first gets the time to take a last snapshot. */
  async #endAttempt(next?: Rank): Promise<void> {
    const attempt = this.#attempt
    if (attempt === undefined) return
    const { leader, id } = attempt
    const suspend = () => this.#call(leader, 'suspend', { trainer: leader.trainer, attempt: id }, { deadline: SUSPEND_TIMEOUT_MS })
    try {
      while (leader.trainer !== next?.trainer && !(await suspend()));
    } catch {
      // A leader that does not answer is gone.
      await attempt.saveAlone().catch(error => this.#log('warn', [`the script's latest files are not saved: ${error.message}`]))
      const isDeputy = this.#ranks.find(({ node }) => node !== leader.node)?.trainer === this.caller.trainer
      if (next === undefined && isDeputy && attempt.cost && attempt !== this.#lastRun)
        this.#log('warn', [describeLoss(attempt.cost.unsavedMs)])
    }
    await attempt.stop()
    if (attempt.counts === undefined) return
    this.#lastRun = attempt
    if (attempt.counts.restarts >= (this.#counts?.restarts ?? 0)) this.#counts = attempt.counts
  }

  /** Lets the job go on without this node, if it can. */
  #leaveForRoom(cause: string): void {
    if (this.#isLeaving || devicesOf(this.#ranks).length <= this.#record.spec.nnodes.min) return
    this.#isLeaving = true
    const [message, inStep] = [`the disk is full: ${cause}`, { step: 0, mayBeLocal: true, isDiskFull: true }]
    this.notify({ type: 'failed', message, mends: 'elsewhere', inStep }).catch(() => this.fail(message, 'elsewhere'))
  }

  #disk(starts: number, shrunkTo: number | undefined): LocalDisk {
    const { spec, submitted } = this.#record
    const { checkpointFolder, files } = this.#attempt!
    const since = spec.resume === undefined ? submitted : 0
    return new LocalDisk({ project: this.#project!, checkpointFolder, entries: files.working.entries, starts, shrunkTo, since })
  }

  /** A leader that was cut off may continue for a while, but the snapshots of later generations sort after its own. */
  #nextSnapshotName(after = '0'): string {
    this.#snapshots = Math.max(this.#snapshots, countOf(after)) + 1
    return String((this.#attempt?.generation ?? 0) * 1e8 + this.#snapshots).padStart(16, '0')
  }

  /** An error here would make the leader run the script again. */
  #finalScore(): Score | undefined {
    try {
      return this.#score.final(this.#project!.cwd, this.#files!.working.entries)
    } catch (error) {
      this.#log('warn', [`the script's score cannot be read: ${(error as Error).message}`])
      return undefined
    }
  }

  #leaderInit(ranks: Rank[]): LeaderInit {
    return {
      record: this.#record,
      ranks,
      folder: this.#context.argument.folder,
      generation: () => this.#generation,
      files: { disk: (starts, shrunkTo) => this.#disk(starts, shrunkTo), wasRead: path => this.#files!.working.journal.opened.has(path) },
      nextSnapshotName: after => this.#nextSnapshotName(after),
      call: this.#call,
      notify: notice => this.notify(notice.type === 'finished' ? { ...notice, score: this.#finalScore() } : notice),
      onSaved: () => {
        this.#savedAt = Date.now()
      },
      log: (level, message) => this.#log(level, [message])
    }
  }

  readonly #call: LeaderInit['call'] = ({ node, slot }, method, request, options) => {
    const worker = this.#context.at<LeaderCalls>(ScriptWorker, `${this.#record.job}/${slot}`, { node })
    return worker.call(method, ...([request, options] as never))
  }

  readonly #log: Log = (level, lines) => this.#send(lines.map(message => ({ type: 'log', level, message, node: this.#context.self })))

  #send(events: JobEvent[]): void {
    this.notify({ type: 'events', events }).catch(error => console.error(`${events.length} log lines were lost: ${error.message}`))
  }
}
