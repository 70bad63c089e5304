/** The entry point of a worker of `mesh python`. It runs a trainer's Python process, and connects that to the script's link. */
import { createInterface } from 'node:readline'
import { type Handlers, type ProcessContext, serve } from '../../actors/index.ts'
import { CrashedError, InvalidParametersError, type Logger, silentLogger, UnreachableError } from '../../common/index.ts'
import { JobProcess, type JobPython, nextLine, openEnvironment } from '../../jobs/python/index.ts'
import { version } from '../../jobs/version.ts'
import { BasicWorker } from '../../jobs/worker-process/index.ts'
import type { BulkChannel, BulkEndpoint } from '../../mesh/bulk/index.ts'
import { createIdentity, scaledByLoad } from '../../mesh/index.ts'
import { processInitOf } from '../engines/pytorch/index.ts'
import { holdDevice } from '../trainer/device-hold.ts'
import { openEndpoint } from '../trainer/network/endpoint.ts'
import { type NeighbourNote, Neighbours } from './neighbours.ts'
import { ownSlotOf, type SpreadRecord, spreadRecord } from './records.ts'
import { Stream } from './streams/stream.ts'
import type { SpreadCalls, SpreadInit } from './worker-actor.ts'

/** Python sends something every second, also while it computes. After this long without that, it is frozen. */
const SILENCE_MS = 10_000
const KEPT_ERROR_LINES = 20

/** A Python process that waits for its one connection. */
interface Started {
  child: JobProcess
  socket: string
  errors: string[]
}

class Worker {
  readonly worker: BasicWorker
  readonly #context: ProcessContext<SpreadInit>
  readonly #record: SpreadRecord
  readonly #identity = createIdentity()
  /** It is set while a Python process waits for the script. */
  #accepting: BulkEndpoint | undefined

  constructor(context: ProcessContext<SpreadInit>) {
    this.#context = context
    this.#record = spreadRecord.decode(context.argument.job)
    const report = { progress: () => ({ step: 0, epoch: 0, position: 0 }), activity: () => ({ busy: true }) }
    this.worker = new BasicWorker(context, this.#record.job, this.#identity.peer, report)
    this.#run().catch(error => this.worker.fail(`on ${context.self}, ${error.message}`, 'elsewhere'))
    this.worker.startHeartbeats()
  }

  describe(): ReturnType<SpreadCalls['describe']> {
    const endpoints = this.#accepting?.endpoints()
    return endpoints === undefined ? null : { trainer: this.#identity.peer, endpoints }
  }

  async #run(): Promise<void> {
    const { argument, self } = this.#context
    if (argument.gpu !== undefined) await holdDevice(argument.gpu)
    if (argument.slot === ownSlotOf(this.#record)) {
      this.worker.phase = 'running'
      return
    }
    const { release } = this.#record.spec
    if (release !== version)
      throw new InvalidParametersError(`gradmesh is ${version}, but the script runs with ${release}; use one release for both`)
    const node = { ...argument.python, fetchWheels: this.worker.fetchWheels }
    const python = await openEnvironment(this.#record.spec, node, { folder: argument.folder, log: this.#log, self })
    const logger: Logger = { ...silentLogger, warn: message => this.#log('info', [message]), child: () => logger }
    const opening = openEndpoint({ ...argument, onlyAccepts: true }, this.#identity, this.#node(), logger)
    let [started, { endpoint }] = await Promise.all([this.#start(python), opening])
    // Each connection gets a new process, because the script expects a trainer that holds nothing.
    for (;;) {
      const { child, errors } = started
      const channel = await Promise.race([this.#accept(endpoint), child.ended.then(() => undefined)])
      this.#accepting = undefined
      if (channel === undefined) throw new CrashedError(`the trainer's Python has ended: ${errors.at(-1) ?? 'it gave no reason'}`)
      const reason = await this.#serve(endpoint, channel, started.socket)
      endpoint.allow(() => false)
      child.kill('SIGKILL')
      await child.ended
      if (child.overLimit !== undefined) throw new CrashedError(`the trainer ${child.overLimit}`)
      this.#log('info', [...errors, `the trainer in ${argument.slot} starts again, because ${reason.message}`])
      started = await this.#start(python)
    }
  }

  /** Resolves with the reason for which the connection to the script has ended. */
  async #serve(endpoint: BulkEndpoint, channel: BulkChannel, socket: string): Promise<Error> {
    const stream = new Stream(channel, { endpoint, dials: false }, { socket, hasSums: true })
    const neighbours = new Neighbours({ endpoint, link: channel.peer, socket, warn: line => this.#log('warn', [line]) })
    stream.onNote = note => neighbours.take(note as NeighbourNote)
    return await serveUntilSilent(stream).finally(() => neighbours.close())
  }

  /** Returns the node's calls for the endpoint. They keep it connected to the node, which relays for a link that cannot dial it. */
  #node(): Parameters<typeof openEndpoint>[2] {
    return {
      certify: () => this.worker.certify(),
      verify: chain => this.worker.verify(chain),
      relays: async () => {
        // A node offers itself only to a trainer that asks about a peer, and this one does not dial the link.
        const answer = await this.worker.relays(this.#record.spec.link)
        // With a list, the endpoint asks again, as it must if the node has not yet heard of the link.
        // A neighbour is never reached through a relay, whose link would then carry more than without the chain.
        return { ...answer, relays: [], own: answer.own ?? [] }
      }
    }
  }

  #accept(endpoint: BulkEndpoint): Promise<BulkChannel> {
    return new Promise(resolve => {
      const unsubscribe = endpoint.onChannel(channel => {
        unsubscribe()
        resolve(channel)
      })
      endpoint.allow(peer => peer === this.#record.spec.link)
      this.#accepting = endpoint
      this.worker.phase = 'running'
    })
  }

  async #start(python: JobPython): Promise<Started> {
    const { threads, gpu, folder } = this.#context.argument
    const init = processInitOf({ ...python, folder, cwd: '/', threads })
    const child = new JobProcess({ ...init, args: [...init.args, 'spread', String(threads), gpu === undefined ? 'cpu' : 'gpu', version] })
    const errors: string[] = []
    child.stdout.resume()
    createInterface({ input: child.stderr }).on('line', line => {
      if (errors.push(line.slice(0, 1000)) > KEPT_ERROR_LINES) errors.shift()
    })
    const line = await nextLine(child.channel).catch(async () => {
      await child.ended
      throw new CrashedError(`the trainer's Python cannot start: ${child.overLimit ?? errors.at(-1) ?? 'it gave no reason'}`)
    })
    const { socket, python: ownVersion } = JSON.parse(line)
    const { pythonVersion } = this.#record.spec
    if (ownVersion === pythonVersion) return { child, socket, errors }
    throw new InvalidParametersError(
      `Python is ${ownVersion}, but the script's code is that of Python ${pythonVersion}; start that node with --python and such an interpreter`
    )
  }

  readonly #log = (level: 'info' | 'warn' | 'error', lines: string[]): void => {
    const events = lines.map(message => ({ type: 'log' as const, level, message, node: this.#context.self }))
    this.worker.notify({ type: 'events', events }).catch(error => console.error(`${lines.length} log lines were lost: ${error.message}`))
  }
}

/** Resolves with the reason for which a stream has ended. It ends one whose Python is frozen. */
async function serveUntilSilent(stream: Stream): Promise<Error> {
  let silentMs = 0
  // Counting ticks does not blame Python for a time in which this process was frozen too.
  const timer = setInterval(() => {
    silentMs = stream.wasActive() ? 0 : silentMs + 1000
    if (silentMs >= scaledByLoad(SILENCE_MS)) stream.close(new UnreachableError('its Python process does not answer'))
  }, 1000)
  return await stream.ended.finally(() => clearInterval(timer))
}

serve((context: ProcessContext<SpreadInit>) => ({
  create: () => new Worker(context),
  reentrant: true,
  calls: {
    describe: ({ state }) => state.describe(),
    // The script computes the rows of a trainer that is gone.
    leave: () => {},
    checkpoint: () => null,
    status: ({ state }) => state.worker.status()
  } satisfies Handlers<Worker, SpreadCalls>
}))
