import type { ProcessContext } from '../../actors/index.ts'
import { Coordinator } from '../actors.ts'
import type { Heartbeat, Progress } from '../records.ts'
import type { WorkerInit, WorkerState } from '../worker.ts'
import { Heartbeats } from './heartbeats.ts'
import { Notices } from './notices.ts'
import { RecentDelay } from './recent-delay.ts'

/** The part of a heartbeat that depends on the kind of job. */
export interface WorkReport {
  progress(): Progress
  /** Called once for each heartbeat. */
  activity(): Pick<Heartbeat, 'busy' | 'work'>
}

/** The heartbeats, status and notices of a worker that has neither generations nor channels to other workers. */
export class BasicWorker extends Notices {
  /** The heartbeats say that the worker is ready once this is no longer `starting`. */
  phase: 'starting' | 'running' | 'leaving' | 'failed' = 'starting'
  readonly #report: WorkReport
  readonly #heartbeats: Heartbeats
  readonly #delay = new RecentDelay()

  constructor(context: ProcessContext<WorkerInit>, job: string, id: string, report: WorkReport) {
    super(context, job, id)
    this.#report = report
    this.failed.addEventListener('abort', () => {
      this.phase = 'failed'
    })
    const member = { trainer: id, node: context.self, slot: context.argument.slot, endpoints: [] }
    this.#heartbeats = new Heartbeats(context.at(Coordinator, job), {
      isWaiting: () => this.#generation === 0 || this.phase === 'starting',
      heartbeat: () => {
        const ready = this.phase !== 'starting'
        return { member, generation: this.#generation, progress: report.progress(), ready, ...report.activity() }
      }
    })
  }

  /** It becomes 1 once the coordinator has started the job. */
  get #generation(): number {
    return this.#heartbeats.lastReply.version === undefined ? 0 : 1
  }

  /** Sends heartbeats until the worker fails. */
  startHeartbeats(): void {
    void this.#heartbeats.run(this.failed)
  }

  status(): WorkerState {
    return {
      trainer: this.caller.trainer,
      phase: this.phase,
      generation: this.#generation,
      progress: this.#report.progress(),
      channels: {},
      eventLoopDelay: this.#delay.read()
    }
  }
}
