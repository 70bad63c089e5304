/** Starts the Python process of an engine and sends it requests. python/gradmesh_engine/node/channel.py describes the frames. */

import { closeSync, openSync, readSync, writeFileSync } from 'node:fs'
import { join } from 'node:path'
import type { Duplex } from 'node:stream'
import { setTimeout as sleep } from 'node:timers/promises'
import {
  AbortedError,
  CrashedError,
  type GradmeshError,
  InvalidParametersError,
  invariant,
  NotFoundError,
  parseJson,
  toWireError
} from '../../../common/index.ts'
import { withSharingAdvice } from '../../../files/sharing/advice.ts'
import {
  engineFolder,
  JobProcess,
  type JobProcessInit,
  type JobPython,
  type StartedScript,
  startScript,
  type WarmStart
} from '../../../jobs/python/index.ts'
import { type Message, Peer } from '../../../system/ipc/index.ts'
import { outOfMemoryMessage } from '../../spec/failure-message.ts'
import type { ReplicaLink } from '../../spec/parts.ts'
import type { EngineContext, StepOptions } from '../engine.ts'
import { type Log, PythonOutput } from './output.ts'
import type { Calls, Failure, Notices, Place, Replies, Requests } from './schema.ts'

const HEAD_BYTES = 8
/** The first script to ask for this finding is the main one until the job's first step. */
const MAIN_FINDING = 'main'
/** How long a failure waits for the output that was printed before it, which arrives through another pipe. */
const OUTPUT_DELAY_MS = 50

/**
 * By default, glibc returns the memory of a step's activations to the kernel, and the next step takes a page fault for every 4 KiB of it.
 * It still does that with a tensor above 32 MiB, such as an embedding's gradient, so the last setting asks for transparent huge pages.
 * The node's own environment takes precedence over these settings.
 */
const DEFAULT_ENVIRONMENT = {
  MALLOC_MMAP_THRESHOLD_: String(2 ** 25),
  MALLOC_TRIM_THRESHOLD_: String(2 ** 31),
  GLIBC_TUNABLES: 'glibc.malloc.hugetlb=1'
}

export interface PythonInit extends Omit<JobPython, 'env'> {
  /** The job's own variables. */
  env?: Record<string, string> | undefined
  cwd: string
  threads: number
  deterministic?: boolean | undefined
  /** Receives what the process prints, and tracebacks. Without it, they are appended to the message of an error. */
  log?: Log | undefined
  output?: EngineContext['output']
  logValues?: EngineContext['logValues'] | undefined
  onOtherCode?: EngineContext['onOtherCode']
  agree?: EngineContext['agree'] | undefined
  folders?: EngineContext['folders']
}

/** Refuses fields that the schema lacks, and that Python would ignore. TypeScript itself does not look for them in a spread. */
export type Exact<Given, Declared> = Given & Record<Exclude<keyof Given, keyof Declared>, never>

/** The JSON part of a frame from the process. The node words the error, because it has the process's output. */
type PythonMessage = Exclude<Message, { type: 'failed' }> | { type: 'failed'; id: number; error: Failure }

interface PythonSide {
  calls: Record<string, (fields: object) => { result: unknown; payload: Buffer }>
}

/** What the process may ask for while it works on a request. A call also gets the raw bytes of its frame. */
interface StepSide {
  calls: { [Name in keyof Calls]: (call: Calls[Name] & { data: Buffer }) => Uint8Array }
  notices: { [Name in keyof Notices]: (argument: Notices[Name]) => void }
}

export type StepCallbacks = Pick<StepOptions, 'onReady' | 'receiver' | 'allreduce' | 'sumGradients'> & {
  allreduceJob?: StepOptions['allreduce']
  link?: ReplicaLink | undefined
  onSaved?(names: string[]): void
}
type PendingStep = StepCallbacks & { failure?: { error: unknown }; sends?: Promise<unknown>[] }

/** The process answers one request at a time, so the caller must wait for each reply. It ends when this process does. */
export class PythonProcess {
  /** Resizes the `optimizer` arena when a script asks for that, and returns its place. */
  onResize: ((floats: number, moving: number) => Place | undefined) | undefined
  /** Answers a script whose state is shared with the node's other trainers. */
  sharedState: { claim(call: Calls['claimState']): Promise<unknown>; written(): void; release(): void } | undefined
  /** It is set if the latest failure has left the state of a script in the arenas. */
  undone: Failure['undone']
  readonly #child: JobProcess
  readonly #socket: Duplex
  readonly #runsScript: boolean
  readonly #output: PythonOutput
  readonly #script: EngineContext['output']
  readonly #peer: Peer<PythonSide, StepSide>
  readonly #exited = Promise.withResolvers<void>()
  #chunks: Buffer[] = []
  #buffered = 0
  #needed = HEAD_BYTES
  #step: PendingStep = {}
  #pipes: number[] = []

  /** Starts the process of a script, from the node's spare if that fits. */
  static async forScript(init: PythonInit, warm: WarmStart): Promise<PythonProcess> {
    return new PythonProcess(init, await startScript(processInitOf(init), warm))
  }

  constructor(init: PythonInit, started?: StartedScript) {
    const { python, log, output, logValues, agree, folders } = init
    this.#child = started?.child ?? new JobProcess(processInitOf(init))
    this.#socket = this.#child.channel
    this.#runsScript = folders !== undefined
    this.#output = new PythonOutput([this.#child.stdout, this.#child.stderr], {
      log,
      script: output,
      mask: text => this.#child.mask.text(text)
    })
    this.#script = output
    const port = {
      send: (message: Message) => void this.#socket.write(encodeFrame(message)),
      listen: (receive: (message: Message) => void) => void this.#socket.on('data', chunk => this.#readFrames(chunk, receive))
    }
    const noted = (sum: Promise<Uint8Array>): Promise<Uint8Array> => {
      folders?.noteSum?.(sum)
      return sum
    }
    this.#peer = new Peer<PythonSide, StepSide>(port, {
      calls: {
        allreduce: ({ data }) => noted(this.#allreduce(data, this.#step.allreduce)),
        allreduceJob: ({ data }) => this.#allreduce(data, this.#step.allreduceJob),
        send: ({ part, wait, data }) => this.#send(part, data, wait),
        receive: ({ part }) => this.#onLink(link => link.receive(part)),
        resize: ({ floats, moving }) => this.#answer(() => this.onResize?.(floats, moving)),
        claimState: call => this.#answer(() => this.sharedState?.claim(call)),
        agree: ({ name, value }) =>
          this.#answer(async () => {
            const finding = await agree?.(name, value)
            if (name === MAIN_FINDING) this.#setMain(finding?.isFirst === true)
            return finding
          }),
        saveFiles: call => this.#answer(() => folders?.save(call)),
        files: call => this.#answer(() => folders?.answer?.(call)),
        sumGradients: () => this.#answer(() => this.#step.sumGradients?.())
      },
      notices: {
        ready: from => this.#ready(from),
        deliver: gradients => this.#step.receiver?.deliver(gradients),
        withdraw: () => this.#step.receiver?.withdraw(),
        stateWritten: () => this.sharedState?.written(),
        releaseState: () => this.sharedState?.release(),
        unsaved: files => folders?.noteUnsaved?.(files),
        saved: names => this.#step.onSaved?.(names),
        info: message => log?.('info', [this.#child.mask.text(message)]),
        warn: message => log?.('warn', [this.#child.mask.text(message)]),
        otherCode: differences => init.onOtherCode?.(differences),
        leadingImports: needs => started?.prepareSpare(needs),
        logValues: ({ step, values }) =>
          logValues?.(step, Object.fromEntries(Object.entries(values).map(([name, value]) => [name, Number(value)])))
      }
    })
    this.#child.ended.then(
      async ({ code, signal }) => {
        if (this.#peer.failure === undefined) await sleep(OUTPUT_DELAY_MS)
        const hint = signal === 'SIGKILL' ? ', for example because memory ran out' : ''
        const summary = `the Python process ended (${signal ?? `exit code ${code}`})${hint}`
        this.#ended(this.#overLimit() ?? new CrashedError(this.#output.explain(summary)))
      },
      error => this.#ended(new NotFoundError(`${python} cannot be started: ${error.message}; check --python`))
    )
  }

  /**
   * @param callbacks - those of a training step. The first error that one of them throws is that of the call.
   * @throws InvalidParametersError for an exception, NotFoundError if only this node is at fault, and CrashedError if a restart may help
   */
  async call<Type extends keyof Requests, Fields extends Requests[Type]>(
    type: Type,
    fields: Exact<Fields, Requests[Type]>,
    callbacks: StepCallbacks = {}
  ): Promise<{ result: Replies[Type]; payload: Buffer }> {
    const step: PendingStep = { ...callbacks }
    this.#step = step
    if (type === 'step' || type === 'update' || type === 'export')
      this.#setMain(type === 'export' || ('isMain' in fields && fields.isMain === true))
    const { result, payload } = await this.#peer.call<string>(type, fields).catch(error => {
      // A process that cannot continue must be restarted, whatever has caused that.
      throw error instanceof CrashedError && step.link !== undefined ? error : (step.failure?.error ?? error)
    })
    if ((type === 'export' || type === 'settle') && this.#script !== undefined) {
      // The script has ended, and this process is killed when the job does.
      await sleep(OUTPUT_DELAY_MS)
      this.#output.flush()
    }
    if (step.sends !== undefined) await Promise.all(step.sends)
    if (step.failure !== undefined) throw step.failure.error
    return { result: result as Replies[Type], payload }
  }

  /** Opens the channel for {@link callBlocking}, given the descriptors of its pipes in the process. */
  connect(pid: number, [requests, replies]: number[]): void {
    this.#pipes = [openSync(`/proc/${pid}/fd/${requests}`, 'w'), openSync(`/proc/${pid}/fd/${replies}`, 'r')]
  }

  /** Blocks this thread until another thread of the process has answered, so it may be called while a {@link call} is pending. */
  callBlocking<Type extends keyof Requests, Fields extends Requests[Type]>(
    type: Type,
    fields: Exact<Fields, Requests[Type]>
  ): Replies[Type] {
    if (this.#peer.failure !== undefined) throw this.#peer.failure
    const [requests, replies] = this.#pipes as [number, number]
    const read = (length: number): Buffer => {
      const bytes = Buffer.alloc(length)
      if (readFully(replies, bytes)) return bytes
      throw this.#overLimit() ?? new CrashedError('the Python process ended during an optimizer step')
    }
    try {
      writeFileSync(requests, encodeFrame({ type: 'call', id: 0, method: type, argument: fields }))
    } catch (cause) {
      throw new CrashedError('the Python process ended before an optimizer step', { cause })
    }
    const reply = parseJson(String(read(read(HEAD_BYTES).readUInt32LE())))
    if (reply.type === 'failed') throw this.#errorOf(reply.error)
    return reply.value
  }

  async close(): Promise<void> {
    this.#peer.close(new CrashedError('the Python process has been closed'))
    this.#child.kill('SIGKILL')
    await this.#exited.promise
  }

  #setMain(isMain: boolean): void {
    if (this.#script !== undefined) this.#script.isMain = isMain
  }

  #ready(from: number): void {
    try {
      this.#step.onReady?.(from)
    } catch (error) {
      this.#step.failure ??= { error }
    }
  }

  async #allreduce(bytes: Buffer, sum: StepOptions['allreduce']): Promise<Uint8Array> {
    const values = new Float64Array(Uint8Array.from(bytes).buffer)
    try {
      await sum?.(values)
      return new Uint8Array(values.buffer)
    } catch (error) {
      this.#step.failure ??= { error }
      throw error
    }
  }

  async #answer(find: () => unknown): Promise<Uint8Array> {
    const step = this.#step
    try {
      return Buffer.from(JSON.stringify((await find()) ?? null))
    } catch (error) {
      step.failure ??= { error }
      throw error
    }
  }

  async #send(part: number, data: Buffer, wait: boolean): Promise<Uint8Array> {
    const sending = this.#onLink(link => link.send(part, data))
    this.#step.sends ??= []
    // The step has recorded the error, and the process gets it from its next call.
    this.#step.sends.push(sending.catch(() => {}))
    if (wait) await sending
    return new Uint8Array()
  }

  async #onLink<T>(use: (link: ReplicaLink) => Promise<T>): Promise<T> {
    const step = this.#step
    try {
      if (step.failure !== undefined) throw step.failure.error
      invariant(step.link !== undefined, 'a part joins its replica before it computes')
      return await use(step.link)
    } catch (error) {
      step.failure ??= { error }
      throw error
    }
  }

  #readFrames(chunk: Buffer, receive: (message: Message) => void): void {
    this.#chunks.push(chunk)
    this.#buffered += chunk.length
    while (this.#buffered >= this.#needed) {
      const bytes = this.#chunks.length === 1 ? this.#chunks[0]! : Buffer.concat(this.#chunks)
      const textEnd = HEAD_BYTES + bytes.readUInt32LE(0)
      const end = textEnd + bytes.readUInt32LE(4)
      const isComplete = bytes.length >= end
      const rest = isComplete ? bytes.subarray(end) : bytes
      this.#chunks = rest.length > 0 ? [rest] : []
      this.#buffered = rest.length
      this.#needed = isComplete ? HEAD_BYTES : end
      if (!isComplete) return
      const message: PythonMessage = parseJson(bytes.toString('utf8', HEAD_BYTES, textEnd))
      const payload = bytes.subarray(textEnd, end)
      if (message.type === 'failed') {
        this.undone = message.error.undone
        setTimeout(() => receive({ ...message, error: toWireError(this.#errorOf(message.error)) }), OUTPUT_DELAY_MS)
      } else if (message.type === 'reply') receive({ ...message, value: { result: message.value, payload } })
      else receive(message.type === 'call' ? { ...message, argument: { ...(message.argument as object), data: payload } } : message)
    }
  }

  /** A restart would not help a job that exceeds its memory limit, so that fails the job. */
  #overLimit(): GradmeshError | undefined {
    const { overLimit } = this.#child
    return overLimit === undefined ? undefined : new InvalidParametersError(`the Python process ${overLimit}`)
  }

  #errorOf({ kind, isDeviceFull, ...failure }: Failure): GradmeshError {
    const [message, traceback] = [this.#child.mask.text(failure.message), this.#child.mask.text(failure.traceback ?? '')]
    const overLimit = this.#overLimit()
    if (overLimit !== undefined) return overLimit
    if (kind === 'usage') return new InvalidParametersError(message)
    if (kind === 'ineligible') return new NotFoundError(message)
    if (kind === 'aborted') return new AbortedError(message)
    if (kind === 'lost') return new CrashedError(message)
    // A trainer usually recovers from this, so the traceback stays out of the log.
    if (isDeviceFull) return new CrashedError(outOfMemoryMessage(`when Python raised ${message}`))
    const explained = this.#output.explain(`Python raised ${this.#runsScript ? withSharingAdvice(message) : message}`, traceback)
    return kind === 'resource' ? new CrashedError(explained) : new InvalidParametersError(explained)
  }

  #ended(error: GradmeshError): void {
    this.#peer.close(error)
    for (const pipe of this.#pipes.splice(0)) closeSync(pipe)
    this.#output.flush()
    this.#exited.resolve()
  }
}

export function processInitOf({
  python,
  env: variables,
  folder,
  memory,
  cwd,
  threads,
  deterministic,
  folders
}: Pick<PythonInit, 'python' | 'env' | 'folder' | 'memory' | 'cwd' | 'threads' | 'deterministic' | 'folders'>): JobProcessInit {
  // cuBLAS gives the same results in every run only with a fixed workspace.
  const defaults = { ...DEFAULT_ENVIRONMENT, ...(deterministic && { CUBLAS_WORKSPACE_CONFIG: ':4096:8' }) }
  const env = {
    ...variables,
    OMP_NUM_THREADS: String(threads),
    MKL_NUM_THREADS: String(threads),
    // All trainers must build the same module, even from code that iterates over a set of strings.
    PYTHONHASHSEED: '0',
    PYTHONUNBUFFERED: '1',
    PYTHONIOENCODING: 'utf-8:backslashreplace'
  }
  return {
    python,
    env,
    folder,
    memory,
    args: [join(engineFolder(), '__main__.py')],
    scriptArgs: folders?.args,
    cwd,
    defaults,
    hasChannel: true
  }
}

/** The node's replies, such as the sums of an allreduce and the data of other parts, travel as the frame's raw bytes. */
function encodeFrame(message: Message): Buffer {
  const isReply = message.type === 'reply'
  const payload = isReply ? (message.value as Uint8Array) : new Uint8Array()
  const text = Buffer.from(JSON.stringify(isReply ? { ...message, value: null } : message))
  const head = Buffer.alloc(HEAD_BYTES)
  head.writeUInt32LE(text.length, 0)
  head.writeUInt32LE(payload.length, 4)
  return Buffer.concat([head, text, payload])
}

/** Fills an array from a file or a pipe, and returns false if that ends first. */
export function readFully(descriptor: number, into: ArrayBufferView, position?: number): boolean {
  for (let at = 0; at < into.byteLength;) {
    const part = new Uint8Array(into.buffer, into.byteOffset + at, Math.min(into.byteLength - at, 2 ** 30))
    let count: number
    try {
      count = readSync(descriptor, part, 0, part.length, position === undefined ? null : position + at)
    } catch (error) {
      if ((error as NodeJS.ErrnoException).code === 'EINTR') continue
      throw error
    }
    if (count === 0) return false
    at += count
  }
  return true
}
