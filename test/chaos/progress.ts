// Measures a job's progress from outside, on the clock of the run.
import { setTimeout as sleep } from 'node:timers/promises'
import { isFinal, type JobEvent, type JobStatus } from '../../node/service-types.ts'
import { until } from '../processes/cluster.ts'
import { type Fleet, TIMEOUT_MS } from './fleet.ts'
import type { Testbed } from './testbed.ts'

const POLL_INTERVAL_MS = 250

/** The times at which a job reached a step for the first time. Steps that it repeats after a failure do not count. */
export class Progress {
  readonly #points: { time: number; step: number }[] = []

  get step(): number {
    return this.#points.at(-1)?.step ?? 0
  }

  add(time: number, step: number): void {
    if (step > this.step) this.#points.push({ time, step })
  }

  /** Returns the steps per second in a period without faults. It is a least-squares slope, which the delay of the reports does not bias. */
  rate(from: number, to: number): number {
    const points = this.#points.filter(({ time }) => time >= from && time <= to)
    if (points.length < 2) throw new Error(`the job made no progress between ${from.toFixed(0)} s and ${to.toFixed(0)} s`)
    const mean = points.reduce((sum, { time }) => sum + time, 0) / points.length
    const covariance = points.reduce((sum, { time, step }) => sum + (time - mean) * step, 0)
    return covariance / points.reduce((sum, { time }) => sum + (time - mean) ** 2, 0)
  }

  /** Returns the new steps of a period, as a share of those that a job with this many steps per second makes. */
  goodput(from: number, to: number, rate: number): number {
    const stepAt = (time: number) => this.#points.findLast(point => point.time <= time)?.step ?? 0
    return (stepAt(to) - stepAt(from)) / (rate * (to - from))
  }

  /** Returns the longest time without a new step in a period, in seconds. */
  longestStall(from: number, to: number): number {
    const times = [from, ...this.#points.map(({ time }) => time).filter(time => time > from && time < to), to]
    return times.slice(1).reduce((longest, time, i) => Math.max(longest, time - times[i]!), 0)
  }
}

export function percent(share: number): string {
  return `${(100 * share).toFixed(1)} %`
}

/** Polls a job's status through a healthy node. The run fails if the job ends before `stop` is called. */
export class JobMonitor {
  readonly progress = new Progress()
  status: JobStatus | undefined
  readonly #fleet: Fleet
  readonly #job: string
  #stopped = false

  constructor(testbed: Testbed, fleet: Fleet, job: string) {
    this.#fleet = fleet
    this.#job = job
    testbed.diagnostics.set('job-events.json', signal => this.events(signal))
    this.#poll(testbed).catch(error => testbed.fail(error))
  }

  /** Waits until the job has a trainer on every node, and has made some steps with them. */
  async trainsOnAll(steps = 10): Promise<void> {
    const { nodes } = this.#fleet
    const peers = await Promise.all(nodes.map(async ({ client }) => (await client.status()).peer))
    let since: JobStatus | undefined
    const trained = () => {
      const { status } = this
      if (status?.state !== 'running' || !peers.every(peer => status.members.some(member => member.peer === peer))) return false
      if (since?.generation !== status.generation) since = status
      return status.step >= since.step + steps
    }
    await until(`the job to train on all ${nodes.length} nodes`, trained, TIMEOUT_MS * Math.ceil(nodes.length / 8))
  }

  /** Returns the job's events so far, without the metrics. */
  async events(signal = AbortSignal.timeout(TIMEOUT_MS)): Promise<JobEvent[]> {
    const events: JobEvent[] = []
    for await (const event of this.#fleet.client.follow(this.#job, { live: false, times: true, signal })) {
      if (event.type !== 'metrics') events.push(event)
    }
    return events
  }

  /** Stops the job, which then writes a checkpoint, and returns its final status. */
  async stop(): Promise<JobStatus> {
    this.#stopped = true
    const { client } = this.#fleet
    await client.stop(this.#job, { signal: AbortSignal.timeout(TIMEOUT_MS) })
    return await client.job(this.#job)
  }

  /** Waits for a failure that the run has caused, and returns the final status. */
  async failure(): Promise<JobStatus> {
    this.#stopped = true
    const { client } = this.#fleet
    await until('the job to fail', async () => (await client.job(this.#job)).state === 'failed', TIMEOUT_MS)
    return await client.job(this.#job)
  }

  async #poll(testbed: Testbed): Promise<void> {
    for (; !this.#stopped; await sleep(POLL_INTERVAL_MS)) {
      // A fault may hit the node during the call, and a new node does not know the job yet. The next poll makes up for it.
      const status = await this.#fleet.client.job(this.#job, { signal: AbortSignal.timeout(2000) }).catch(() => undefined)
      if (status === undefined || this.#stopped) continue
      if (isFinal(status.state)) throw new Error(`the job ended as ${status.state}: ${status.message}`)
      this.status = status
      this.progress.add(testbed.now(), status.step)
    }
  }
}
