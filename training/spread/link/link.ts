/**
 * The link is the process beside a script that holds its job. It submits the job, connects the script to the trainers, tells it how to
 * divide its calls, and ends the job when the script ends or has no use for it.
 */
import { createInterface } from 'node:readline'
import { setTimeout as sleep } from 'node:timers/promises'
import { orTimeout } from '../../../common/index.ts'
import { cut, plain } from '../../../common/text/index.ts'
import { MAX_DIVISION_DEVICES } from '../../../jobs/records.ts'
import { type CallOptions, type FollowOptions, isFinal, type JobEvent } from '../../../jobs/types.ts'
import { version } from '../../../jobs/version.ts'
import { createIdentity } from '../../../mesh/index.ts'
import { ABANDONED, MAX_LINE_LENGTH, MAX_LINES, SPREAD_KIND, type SpreadRequest, type SpreadSpec, type SpreadView } from '../types.ts'
import { Balance } from './balance-core.ts'
import { Connections } from './connections.ts'
import type { FromScript, Report, ToScript } from './messages.ts'

const POLL_MS = 1000
const FIRST_POLL_MS = 100
const HEARTBEAT_MS = 2000
const POLL_TIMEOUT_MS = 5000
/** The script waits this long for the job to end. */
const END_TIMEOUT_MS = 1500
/** A job gives up its devices when the script has had no call for them for this long. */
export const IDLE_MS = 180_000
/** Every job waits for a moment before it gets its devices, so the reason is printed only after this long. */
const WAITING_DELAY_MS = 2000
/** A script that has no job keeps this many lines for the log of its next one. */
const MAX_UNLOGGED_LINES = 1000

/** What the link needs of its node. */
export interface LinkNode {
  submit(spec: never, options?: CallOptions): Promise<{ job: string; warnings: string[] }>
  spread(job: string, request: SpreadRequest, options?: CallOptions): Promise<SpreadView>
  follow(job: string, options?: FollowOptions): AsyncIterable<JobEvent>
}

export interface LinkInit {
  input: NodeJS.ReadableStream
  write(line: string): void
  spec: Omit<SpreadSpec, 'kind' | 'link' | 'pythonVersion' | 'release' | 'trainers' | 'ownDevice'>
  /** The value of `--trainers`, which counts the script. */
  trainers: number | undefined
  /** @default IDLE_MS */
  idleMs?: number | undefined
  /** Finds or starts a node. @throws an error that says why the script has to run alone */
  openNode(signal: AbortSignal): Promise<OpenedNode>
}

export interface OpenedNode {
  node: LinkNode
  isLocal: boolean
  /** Returns the node's device on which the script computes, given the UUID of its GPU once that is known. */
  ownDevice(gpu?: string): string | undefined
  close(): Promise<void>
}

export class Link {
  readonly #init: LinkInit
  readonly #balance: Balance
  readonly #started = Promise.withResolvers<Extract<FromScript, { type: 'start' }>>()
  readonly #ended = new AbortController()
  readonly #said = new Set<string>()
  /** The printed lines that no job's log has yet. */
  readonly #unlogged: string[] = []
  #verdict: string | undefined
  #ending: SpreadRequest = { end: 'stopped', message: 'stopped because its script was killed' }
  #state: Omit<Extract<ToScript, { type: 'state' }>, 'type'> = { isSubmitted: false, isAlone: false }
  #neededAt: number
  #gpu: string | undefined
  #connections: Connections | undefined

  constructor(init: LinkInit) {
    this.#init = init
    this.#balance = new Balance(init.trainers !== undefined)
    // With `--trainers`, the first call waits for the job however long that takes.
    this.#neededAt = init.trainers === undefined ? performance.now() : Number.POSITIVE_INFINITY
  }

  /** Resolves after the script has ended. */
  async run(): Promise<void> {
    const { signal } = this.#ended
    const lines = createInterface({ input: this.#init.input })
    lines.on('line', line => this.#take(JSON.parse(line)))
    lines.on('close', () => this.#ended.abort()).on('error', () => this.#ended.abort())
    const heartbeat = setInterval(() => this.#setState({}), HEARTBEAT_MS)
    this.#setState({})
    let opened: OpenedNode | undefined
    const holding = (async () => {
      opened = await this.#init.openNode(signal)
      await this.#holdJobs(opened)
    })().catch(error => signal.aborted || this.#giveUp(error))
    if (!signal.aborted) await new Promise(resolve => signal.addEventListener('abort', resolve))
    await orTimeout<unknown>(holding, END_TIMEOUT_MS, () => {})
    clearInterval(heartbeat)
    this.#send({ type: 'say', text: this.#lastLine() })
    this.#send({ type: 'bye' })
    await holding
    await opened?.close()
  }

  #take(message: FromScript): void {
    if (message.type === 'start') this.#started.resolve(message)
    else if (message.type === 'pair') this.#connections?.pair(message)
    else if (message.type === 'said') this.#log(message.text)
    else if (message.type === 'end') {
      this.#ending = { end: message.state, message: message.message }
      this.#ended.abort()
    } else this.#takeReport(message)
  }

  #takeReport(report: Report): void {
    if (report.type === 'site') this.#gpu ??= report.gpu ?? undefined
    for (const advice of this.#balance.take(report)) advice.type === 'say' ? this.#sayOnce(advice.text) : this.#send(advice)
    const isFirstCall = report.type === 'calls' && this.#neededAt === Number.POSITIVE_INFINITY
    if (isFirstCall || this.#balance.needsTrainers(report)) this.#neededAt = performance.now()
  }

  #giveUp(error: Error): void {
    if (this.#init.trainers !== undefined && !this.#state.isSubmitted) this.#setState({ isAlone: true, error: plain(error.message) })
    else {
      this.#say(`the script runs alone: ${error.message}`)
      this.#setState({ isAlone: true })
    }
  }

  /** Holds one job after another, whenever the script has a use for one. @throws if no trainers will come */
  async #holdJobs(opened: OpenedNode): Promise<void> {
    while (!this.#ended.signal.aborted) {
      if (this.#isIdle()) await this.#pause(POLL_MS)
      else await this.#holdJob(opened)
    }
  }

  async #holdJob(opened: OpenedNode): Promise<void> {
    const { node, isLocal } = opened
    const { socket, python } = await this.#started.promise
    const identity = createIdentity()
    const ownDevice = opened.ownDevice(this.#gpu)
    const { trainers, spec } = this.#init
    const devices = trainers === undefined ? 'all' : trainers - Number(ownDevice === undefined || spec.scriptJob !== undefined)
    const fields = {
      kind: SPREAD_KIND,
      trainers: devices,
      link: identity.peer,
      pythonVersion: python,
      release: version,
      ownDevice
    } as const
    const { job, warnings } = await node.submit({ ...spec, ...fields } satisfies SpreadSpec as never, { signal: this.#ended.signal })
    this.#setState({ isSubmitted: true })
    for (const warning of warnings) this.#sayOnce(warning)
    const over = new AbortController()
    void this.#showWarnings(node, job, over.signal)
    const ask = (request: SpreadRequest) => node.spread(job, request, { signal: AbortSignal.timeout(POLL_TIMEOUT_MS) })
    const report = async (request: SpreadRequest): Promise<SpreadView> => {
      const lines = this.#unlogged.splice(0, MAX_LINES)
      const division = this.#balance.division(process.uptime())
      division.devices.splice(MAX_DIVISION_DEVICES)
      try {
        return await ask({ ...request, lines, division })
      } catch (error) {
        this.#unlogged.unshift(...lines)
        throw error
      }
    }
    let connections: Connections | undefined
    const connect = (view: SpreadView): Promise<void> | undefined => {
      const { admission } = view
      const certify = async () => (await ask({ certify: true })).admission!
      const most = (trainers ?? Number.POSITIVE_INFINITY) - 1
      const init = { identity, socket, most, isNodeLocal: isLocal, certify, ...this.#trainerEvents(job, over.signal) }
      connections ??= admission && new Connections(init, { ...view, admission })
      this.#connections = connections
      return connections?.update(view)
    }
    let ending: SpreadRequest = { end: 'failed', message: 'its script cannot reach the trainers' }
    try {
      ending = await this.#follow(
        job,
        () => report({ certify: connections === undefined }),
        connect,
        () => opened.ownDevice(this.#gpu) !== ownDevice
      )
    } finally {
      over.abort()
      if (this.#ended.signal.aborted) this.#log(this.#lastLine())
      const finish = async (): Promise<void> => {
        while (this.#unlogged.length > MAX_LINES) await report({})
        await report(ending)
      }
      // If the node does not answer, the job ends because nobody asks for it any more.
      await finish().catch(() => {})
      await connections?.close('its job has ended')
    }
  }

  /** Polls a job, and returns how it should end. @throws if it has ended for good */
  async #follow(
    job: string,
    poll: () => Promise<SpreadView>,
    connect: (view: SpreadView) => Promise<void> | undefined,
    hasMoved: () => boolean
  ): Promise<SpreadRequest> {
    const began = performance.now()
    while (!this.#ended.signal.aborted) {
      if (hasMoved()) return { end: 'stopped', message: 'stopped because its script computes on another GPU' }
      if (this.#isIdle()) {
        this.#say(`job ${job} gives up its devices until the script has a call for them`)
        return { end: 'done' }
      }
      const view = await poll().catch(
        error => void this.#sayOnce(`the script's node does not answer (${error.message})`, `${job} is silent`)
      )
      if (view?.message === ABANDONED) return {}
      if (view !== undefined && isFinal(view.state))
        throw new Error(view.state === 'failed' ? `job ${job} has failed: ${view.message}` : `job ${job} was ${view.message || view.state}`)
      if (view?.state === 'waiting' && view.message !== '' && performance.now() - began > WAITING_DELAY_MS)
        this.#sayOnce(`job ${job} ${view.message.replace(/^(?!waits)/, 'waits: ')}`, `${job} waits`)
      if (view !== undefined) await connect(view)
      await this.#pause(view?.trainers.length === 0 && performance.now() - began < 10_000 ? FIRST_POLL_MS : POLL_MS)
    }
    return this.#ending
  }

  #trainerEvents(
    job: string,
    over: AbortSignal
  ): Pick<ConstructorParameters<typeof Connections>[0], 'onJoined' | 'onLost' | 'onUnreachable'> {
    return {
      onJoined: ({ trainer, name }) => {
        this.#balance.addTrainer(trainer, name)
        this.#say(`${name} has joined job ${job}`)
      },
      onLost: ({ trainer, name }, reason) => {
        for (const advice of this.#balance.removeTrainer(trainer)) this.#send(advice)
        if (!over.aborted)
          this.#say(`${name} has left, and the others compute its rows (${reason.message.replace(/^bulk: .*? broke: /, '')})`)
      },
      onUnreachable: ({ trainer, name }, error) => {
        this.#sayOnce(`${name} cannot be reached (${error.message.replace(trainer, 'it')}); check it with mesh doctor --mesh`, name)
        this.#setState({ isWaitOver: true })
      }
    }
  }

  async #showWarnings(node: LinkNode, job: string, signal: AbortSignal): Promise<void> {
    try {
      for await (const event of node.follow(job, { signal }))
        if (event.type === 'log' && (event.level === 'warn' || event.level === 'error') && this.#isNew(event.message))
          this.#send({ type: 'say', text: event.message })
    } catch {
      // The job is over, or the polls report that its node is gone.
    }
  }

  #isIdle(): boolean {
    return performance.now() - this.#neededAt > (this.#init.idleMs ?? IDLE_MS)
  }

  /** The only error is the end of the script, which the caller's loop notices. */
  #pause(ms: number): Promise<void> {
    return sleep(ms, undefined, { signal: this.#ended.signal }).catch(() => {})
  }

  #setState(change: Partial<Extract<ToScript, { type: 'state' }>>): void {
    this.#state = { ...this.#state, ...change }
    this.#send({ type: 'state', ...this.#state })
  }

  #lastLine(): string {
    this.#verdict ??= this.#balance.verdict(process.uptime())
    return this.#verdict
  }

  #isNew(topic: string): boolean {
    const isNew = !this.#said.has(topic)
    this.#said.add(topic)
    return isNew
  }

  #sayOnce(text: string, topic = text): void {
    if (this.#isNew(topic)) this.#say(text)
  }

  #say(text: string): void {
    this.#send({ type: 'say', text })
    this.#log(text)
  }

  #log(text: string): void {
    if (this.#unlogged.push(cut(plain(text), MAX_LINE_LENGTH)) > MAX_UNLOGGED_LINES) this.#unlogged.shift()
  }

  #send(message: ToScript): void {
    this.#init.write(JSON.stringify(message.type === 'say' ? { ...message, text: plain(message.text) } : message))
  }
}
