// Follows and disturbs a job with a split model on real nodes.
import type { JobEvent } from '../../node/service-types.ts'
import { type ClusterNode, until, Watch } from '../processes/cluster.ts'

/** PyTorch takes long to start on a busy machine. */
const TIMEOUT_MS = 300_000

export class SplitJob extends Watch {
  readonly job: string
  readonly #nodes: ClusterNode[]
  /** The index of the first event after the last kill. */
  #since = 0

  /** @param nodes - the running nodes, of which the first must stay */
  constructor(nodes: ClusterNode[], job: string) {
    super(nodes[0]!.client, job)
    this.job = job
    this.#nodes = nodes
  }

  /** Waits until a generation of `count` trainers has formed since the last kill, and each of them has applied a step. */
  async trains(count: number): Promise<void> {
    const hasStepped = (trainer: string, events: JobEvent[]) => events.some(e => e.type === 'metrics' && e.trainer === trainer)
    await this.#until(`${count} trainers to train`, () => {
      const events = this.events.slice(this.#since)
      const at = events.findLastIndex(e => e.type === 'generation')
      const { members = [] } = (events[at] ?? {}) as { members?: string[] }
      return members.length === count && members.every(trainer => hasStepped(trainer, events.slice(at)))
    })
  }

  /** Waits until a checkpoint is complete, and a later step has been applied. */
  async passesCheckpoint(): Promise<void> {
    await this.#until('a step after a checkpoint', () => this.events.some(e => e.type === 'checkpoint' && e.step < this.step()))
  }

  /** Kills the processes of the trainers that hold these parts, each given as `[replica, part]`. */
  async kill(...parts: [number, number][]): Promise<void> {
    const running = this.#nodes.filter(node => node.process.signalCode === null)
    const pids = await this.#until('the trainers to report their parts', async () => {
      const trainers = (await Promise.all(running.map(node => node.client.status()))).flatMap(status => status.trainers)
      const found = parts.flatMap(
        ([replica, index]) => trainers.find(({ part }) => part?.replica === replica && part.index === index) ?? []
      )
      return found.length === parts.length ? found.map(trainer => trainer.pid) : undefined
    })
    this.#since = this.events.length
    for (const pid of pids) process.kill(pid, 'SIGKILL')
  }

  async killNode(node: ClusterNode): Promise<void> {
    this.#since = this.events.length
    await node.kill()
  }

  /** Returns what the job has said about lost steps. */
  losses(): { step: number; lost: number }[] {
    return this.events.flatMap(e => {
      const [, step, lost] = (e.type === 'log' && /returns to .* at step (\d+) and loses (\d+) step/.exec(e.message)) || []
      return step === undefined ? [] : { step: Number(step), lost: Number(lost) }
    })
  }

  #until<T>(what: string, condition: () => T | undefined | Promise<T | undefined>): Promise<T> {
    const unlessEnded = () => {
      const end = this.events.find(e => e.type === 'state' && (e.state === 'failed' || e.state === 'done'))
      if (end !== undefined) throw new Error(`the job ended while the test waited for ${what}: ${JSON.stringify(this.events.slice(-8))}`)
      return condition()
    }
    return until(what, unlessEnded, TIMEOUT_MS)
  }
}
