import { mkdirSync } from 'node:fs'
import { join } from 'node:path'
import type { RecoverOptions, Recovery } from '../../actors/index.ts'
import type { LocalNode } from '../../cli/context.ts'
import { type GradmeshError, InvalidParametersError, NotFoundError } from '../../common/index.ts'
import type { BackupItem, RestoreResult } from '../../node/service-types.ts'
import {
  type CallOptions,
  isFinal,
  type JobEvent,
  type JobFile,
  type JobSpec,
  type JobStatus,
  type NodeStatus,
  type StartEmbeddedOptions
} from '../../node/service-types.ts'
import { FakeActors } from './fake-actors.ts'

/** Creates a file of a fake job from its text. */
export interface FakeFile {
  name: string
  text: string
}

export interface FakeInit {
  /** The id of the node's job. The default is job-1. */
  job?: string
  stateDir: string
  /** The events that a submitted job reports. Without a final state, the job runs until it is stopped. */
  events?: JobEvent[]
  files?: FakeFile[]
  founded?: boolean
  taken?: string[]
  warnings?: string[]
}

/** An in-memory node whose jobs are scripted events. */
export class FakeNode implements LocalNode {
  readonly stateDir: string
  readonly taken: string[]
  readonly founded: boolean
  readonly warnings: string[]
  readonly closed: Promise<void>
  readonly actors = new FakeActors()
  backupItems: BackupItem[] = []
  /** The bytes of each part that was restored. */
  readonly restored: string[] = []
  readonly submitted: JobSpec[] = []
  readonly calls: string[] = []
  /** The error with which the next submission is refused. */
  refusal: GradmeshError | undefined
  /** The error with which `stop` fails. */
  stopFailure: GradmeshError | undefined
  /** The results of a stopped job. */
  stopped: Partial<JobStatus> = { message: 'stopped', checkpoint: '000020' }
  #over = false
  submitWarnings: string[] = []
  #log: JobEvent[] = []
  #wake = Promise.withResolvers<void>()
  #resolveClosed: () => void
  readonly #init: FakeInit

  constructor(init: FakeInit) {
    this.#init = init
    this.stateDir = init.stateDir
    this.taken = init.taken ?? []
    this.founded = init.founded ?? true
    this.warnings = init.warnings ?? []
    const { promise, resolve } = Promise.withResolvers<void>()
    this.closed = promise
    this.#resolveClosed = resolve
    mkdirSync(this.stateDir, { recursive: true })
  }

  keepFiles(job: string): string {
    this.calls.push(`keep ${job}`)
    return join(this.stateDir, '..', job)
  }

  async status(): Promise<NodeStatus> {
    const device = { id: 'cpu-0', kind: 'cpu' as const, name: 'Processor', memory: 8e9, providers: ['cpu'] }
    const fabrics = [{ kind: 'tcp' as const, device: 'eth0' }]
    const member = (peer: string, self: boolean) => ({
      peer,
      host: self ? 'alpha (10.0.0.1)' : 'beta (10.0.0.2)',
      release: '0.2.0',
      state: 'alive' as const,
      addresses: [`/ip4/127.0.0.1/tcp/4001/p2p/${peer}`],
      self,
      devices: [device, { ...device, id: 'cpu-1' }],
      fabrics,
      labels: self ? { room: 'attic' } : ({} as Record<string, string>)
    })
    return {
      node: 'node',
      peer: '12D3KooWFakeFakeA',
      mesh: 'zMesh',
      version: '0.2.0',
      addresses: ['/ip4/127.0.0.1/tcp/4001'],
      members: [member('12D3KooWFakeFakeA', true), member('12D3KooWFakeFakeB', false)],
      devices: [device],
      fabrics,
      trainers: [
        {
          job: 'job-1',
          slot: 'cpu-0',
          pid: 4242,
          state: 'running',
          step: 17,
          channels: { shm: 1 },
          eventLoopDelay: { p50: 1, p99: 3.25, max: 9 }
        }
      ],
      eventLoopDelay: { p50: 1.04, p99: 2.5, max: 11 },
      jobs: await this.jobs()
    }
  }

  async submit(spec: JobSpec): Promise<{ job: string; warnings: string[] }> {
    if (this.refusal !== undefined) throw this.refusal
    this.submitted.push(spec)
    this.emit(...(this.#init.events ?? []))
    return { job: 'job-1', warnings: this.submitWarnings }
  }

  async jobs(): Promise<JobStatus[]> {
    return this.submitted.length === 0 ? [] : [await this.job(this.#init.job ?? 'job-1')]
  }

  async job(id: string): Promise<JobStatus> {
    this.#known(id)
    return {
      job: id,
      spec: this.submitted[0] as JobSpec,
      state: 'running',
      generation: 1,
      members: [{ trainer: 't0', peer: '12D3KooWFakeFakeA' }],
      step: 17,
      epoch: 0,
      samples: 1088,
      epochSize: 1000,
      loss: 0.5,
      accuracy: 0.9731,
      samplesPerSecond: 2345,
      deviceSeconds: 90,
      preempted: 0,
      submitted: 0,
      ...(this.#over ? { state: 'stopped', ...this.stopped } : {})
    }
  }

  async *follow(
    id: string,
    { from = 0, live = true, signal }: CallOptions & { from?: number; live?: boolean } = {}
  ): AsyncGenerator<JobEvent> {
    this.#known(id)
    for (let i = from; ;) {
      while (i < this.#log.length) {
        const event = this.#log[i++] as JobEvent
        yield event
        if (event.type === 'state' && isFinal(event.state)) return
      }
      if (!live || signal?.aborted) return
      await new Promise<void>(resolve => {
        signal?.addEventListener('abort', () => resolve(), { once: true })
        void this.#wake.promise.then(resolve)
      })
    }
  }

  /** Appends events to the job. */
  emit(...events: JobEvent[]): void {
    this.#log.push(...events)
    const wake = this.#wake
    this.#wake = Promise.withResolvers()
    wake.resolve()
  }

  async stop(id: string): Promise<void> {
    this.#known(id)
    this.calls.push('stop')
    if (this.stopFailure !== undefined) throw this.stopFailure
    this.#over = true
    this.emit({ type: 'checkpoint', job: id, step: 20, name: '000020' }, { type: 'state', job: id, state: 'stopped' })
  }

  async resources() {
    return []
  }

  async stacks() {
    return { stacks: [], warnings: [] }
  }

  async *output() {}

  async files(id: string): Promise<JobFile[]> {
    this.#known(id)
    return (this.#init.files ?? []).map(({ name, text }) => ({ name, bytes: Buffer.byteLength(text), cid: `cid-${text}` }))
  }

  async *file(id: string, name: string, { offset = 0 } = {}): AsyncGenerator<Uint8Array> {
    this.#known(id)
    const file = this.#init.files?.find(file => file.name === name)
    if (file === undefined) throw new NotFoundError(`job ${id} has no file ${name}`)
    this.calls.push(`file ${name}`)
    const bytes = Buffer.from(file.text)
    for (let at = offset; at < bytes.length; at += 3) yield bytes.subarray(at, at + 3)
  }

  async invite({ ttl }: { ttl: number }): Promise<string> {
    return `invite-${ttl}`
  }

  async invites() {
    return [{ id: '0a1b', issuer: '12D3KooWSelf', issued: 0, expiry: 1, once: true, state: 'used' as const, usedBy: '12D3KooWOther' }]
  }

  async withdrawInvite(id: string) {
    return { id, warnings: [] }
  }

  async rotateKey() {
    return { certificate: 'AQI=', warnings: [] }
  }

  async revokeMember(member: string, { rollBack = false } = {}) {
    return { peer: `12D3KooW${member}`, rolledBack: rollBack, deployments: [], policy: [], jobs: [], warnings: [] }
  }

  async allowRequirements() {
    return { host: 'self' }
  }

  async drain(member: string) {
    return { peer: member, host: member }
  }

  async pin(id: string) {
    this.#known(id)
    return { job: id, warnings: [] }
  }

  unpin = this.pin
  markFetched = this.pin
  removeJob = this.pin

  async retention() {
    return { maxAgeMs: 1000, maxBytes: 0, maxJobs: 0, bytes: 0, jobs: [], warnings: [] }
  }

  async recover(actor: string, { force }: RecoverOptions): Promise<Recovery> {
    if (!force)
      throw new InvalidParametersError(`${actor} lacks 2 of its 3 voters (b, c): bring them back, or force it and lose what only they held`)
    return { epoch: 4, survivors: [{ peer: 'a', held: { epoch: 3, seq: 17 } }], from: { epoch: 3, seq: 17 }, missing: ['b', 'c'] }
  }

  async *backup(): AsyncIterable<BackupItem> {
    yield* this.backupItems
  }

  async restore(part: Uint8Array): Promise<RestoreResult> {
    this.restored.push(part.join())
    return { kept: [], withoutCode: [] }
  }

  async leave(): Promise<void> {
    this.calls.push('leave')
    this.#resolveClosed()
  }

  async close(): Promise<void> {
    this.calls.push('close')
    this.#resolveClosed()
  }

  #known(id: string): void {
    if (id !== (this.#init.job ?? 'job-1')) throw new NotFoundError(`no job is called '${id}'`)
  }
}

/** Returns the events of a successful job of one epoch. */
export function goodRun({ accuracy = 0.9812 }: { accuracy?: number } = {}): JobEvent[] {
  const job = 'job-1'
  const metrics = (trainer: string, rank: number, step: number): JobEvent => ({
    type: 'metrics',
    job,
    trainer,
    rank,
    step,
    epoch: 0,
    samples: step * 64,
    loss: 2 / step,
    samplesPerSecond: 1000,
    bytesSent: step * 1000,
    computeMs: 30,
    exchangeMs: 10,
    time: step * 1000
  })
  return [
    { type: 'state', job, state: 'starting' },
    {
      type: 'generation',
      job,
      generation: 1,
      members: ['t0', 't1'],
      slots: ['A/cpu:0', 'A/cpu:1'],
      hosts: ['alpha', 'alpha'],
      reason: 'start'
    },
    { type: 'state', job, state: 'running' },
    ...[1, 2, 3, 4].flatMap(step => [metrics('t0', 0, step), metrics('t1', 1, step)]),
    { type: 'checkpoint', job, step: 4, name: '000004' },
    { type: 'epoch', job, epoch: 0, committed: 1000, duplicated: 0 },
    { type: 'evaluation', job, epoch: 0, step: 4, accuracy, loss: 0.07 },
    { type: 'state', job, state: 'done' }
  ]
}

export const goodFiles: FakeFile[] = [
  { name: 'checkpoints/000004/manifest.json', text: '{"step":4}' },
  { name: 'checkpoints/000004/model.safetensors', text: 'weights and weights' },
  { name: 'model.onnx', text: 'a model' }
]

/** Replaces `startEmbedded` in tests with a fake node in a folder under `base`. */
export function embedder(base: string, init: Omit<FakeInit, 'stateDir'>) {
  const started: { options: StartEmbeddedOptions; node: FakeNode }[] = []
  const startEmbedded = async (options: StartEmbeddedOptions) => {
    if (Number(options.trainers) > 8) throw new InvalidParametersError(`this machine has 8 slots, not ${options.trainers}`)
    const node = new FakeNode({ ...init, stateDir: join(base, 'gradmesh', 'fake') })
    started.push({ options, node })
    return node
  }
  return { started, startEmbedded }
}
