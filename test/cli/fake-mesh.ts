import { join } from 'node:path'
import { setTimeout as sleep } from 'node:timers/promises'
import type { Test } from 'tap'
import { serveControl } from '../../cli/control/server.ts'
import { NotFoundError } from '../../common/index.ts'
import type { CallOptions, JobEvent, JobSpec, JobStatus } from '../../node/service-types.ts'
import { FakeNode, goodFiles } from './fake-node.ts'
import type { TestWorld } from './world.ts'

/** An in-memory mesh of four devices that runs any number of jobs. */
export class FakeMesh extends FakeNode {
  id = 'zMesh'
  readonly known = new Map<string, JobStatus>()
  /** The most jobs that have run at the same time. */
  busiest = 0
  /** Returns how a job ends, or undefined while it runs. It is asked repeatedly. */
  outcome: (spec: JobSpec) => Partial<JobStatus> | undefined = () => undefined
  /** Runs before a job is created, and may refuse it. */
  beforeSubmit: (spec: JobSpec) => void = () => {}
  /** Runs before the answer to a submission is sent, and returns further fields of it. */
  afterSubmit: (signal?: AbortSignal) => Promise<object> = async () => ({})

  static async start(t: Test, world: TestWorld): Promise<FakeMesh> {
    const mesh = new FakeMesh({ stateDir: join(world.folder, 'gradmesh', 'node') })
    const server = await serveControl({ folder: mesh.stateDir, service: mesh })
    t.teardown(() => server.close())
    return mesh
  }

  get running(): JobStatus[] {
    return [...this.known.values()].filter(({ state }) => state === 'running')
  }

  override async status() {
    return { ...(await super.status()), mesh: this.id }
  }

  override async submit(spec: JobSpec, { signal }: CallOptions = {}) {
    this.beforeSubmit(spec)
    const job = `job-${this.submitted.push(spec)}`
    this.known.set(job, { job, spec, state: 'running' } as JobStatus)
    this.busiest = Math.max(this.busiest, this.running.length)
    return { job, warnings: this.submitWarnings, ...(await this.afterSubmit(signal)) }
  }

  override async jobs(): Promise<JobStatus[]> {
    return [...this.known.values()]
  }

  override async job(id: string): Promise<JobStatus> {
    const status = [...this.known.values()].find(({ job, spec }) => job === id || spec.name === id)
    if (status === undefined) throw new NotFoundError(`no job is named ${id}`)
    return status
  }

  override async *follow(job: string, { signal }: CallOptions = {}): AsyncGenerator<JobEvent> {
    const status = await this.job(job)
    yield { type: 'state', job, state: 'running' }
    for (; status.state === 'running'; await sleep(5)) {
      if (signal?.aborted) return
      Object.assign(status, this.outcome(status.spec))
    }
    yield { type: 'state', job, state: status.state, message: status.message }
  }

  override async stop(id: string): Promise<void> {
    Object.assign(await this.job(id), { state: 'stopped' })
  }

  override async files() {
    return goodFiles.map(({ name, text }) => ({ name, bytes: text.length, cid: text }))
  }

  override async *file(_: string, name: string): AsyncGenerator<Uint8Array> {
    yield Buffer.from(goodFiles.find(file => file.name === name)!.text)
  }
}
