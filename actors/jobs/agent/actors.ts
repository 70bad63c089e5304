import { AdmissionError, FencedError, NotFoundError, UnreachableError } from '../../../common/index.ts'
import type { Mesh } from '../../../mesh/index.ts'
import { type ActorType, actor, type Handlers } from '../../runtime/index.ts'
import type { CoordinatorCalls, NodeCalls } from '../actors.ts'
import type { JobCoordinator } from '../coordinator/coordinator.ts'
import type { Files } from '../files/file-exchange.ts'
import { checkComplaint, checkHeartbeat } from '../records.ts'
import type { LastCheckpoint, WorkerNotice } from '../worker.ts'
import { CHECKPOINT_TIMEOUT_MS } from './completion.ts'
import type { LocalJob } from './local-job.ts'
import type { LocalTrainers } from './local-trainers.ts'

/** Defines the actor of a job's coordinator. A node may report only on its own trainers and slots. `crew` is the actor's stored name. */
export function coordinatorActor(make: (key: string) => JobCoordinator): ActorType<CoordinatorCalls> {
  return actor<JobCoordinator, Handlers<JobCoordinator, CoordinatorCalls>>('crew', {
    placement: { near: 'job' },
    create: async ({ key }) => {
      const coordinator = make(key)
      await coordinator.begin()
      return coordinator
    },
    destroy: coordinator => coordinator.end(),
    calls: {
      enrol: ({ state, from }, request) => {
        const heartbeat = checkHeartbeat(request)
        if (heartbeat.member.node !== from || !heartbeat.member.slot.startsWith(`${from}/`)) throw notYours(from)
        return state.enrol(heartbeat)
      },
      gone: ({ state, from }, { trainer, reason, leaves }) => {
        if ((state.nodeOf(trainer) ?? from) !== from) throw notYours(from)
        state.gone(trainer, reason === undefined ? undefined : String(reason).slice(0, 2000), leaves === true)
      },
      unfit: ({ state, from }, { slot, reason }) => {
        if (!String(slot).startsWith(`${from}/`)) throw notYours(from)
        state.unfit(slot, String(reason).slice(0, 2000))
      },
      complain: ({ state, from }, request) => {
        const complaint = checkComplaint(request)
        if (state.nodeOf(complaint.trainer) !== from) throw notYours(from)
        state.complain(complaint)
      },
      status: ({ state }) => state.status()
    }
  })
}

function notYours(from: string): AdmissionError {
  return new AdmissionError(`${from} may report only on its own trainers`)
}

export interface NodeActorInit {
  mesh: Mesh
  files: Files
  trainers: LocalTrainers
  /** @throws NotFoundError */
  job(id: string): LocalJob
  /** Returns the node that hosts a job's coordinator, according to this node's view of the membership. */
  owner(job: string): string
  stopping(): boolean
  notice(job: LocalJob, slot: string, notice: WorkerNotice): Promise<void>
}

/**
 * Defines the actor through which a node is controlled. Only the node that hosts a job's coordinator may start and stop the job's
 * trainers. That node and this one may request a checkpoint. Any node may call `stays`. The other calls are for this node's own trainers.
 */
export function nodeActor(init: NodeActorInit): ActorType<NodeCalls> {
  const { mesh, trainers } = init
  const checkLocal = (peer: string) => {
    if (peer !== mesh.peer) throw new UnreachableError(`this is node ${mesh.peer}, not ${peer}`)
  }
  const checkCoordinator = (from: string, job: string) => {
    if (from !== init.owner(job)) throw new FencedError(`${from} does not host the coordinator of job ${job}, according to this node`)
  }
  return actor<null, Handlers<null, NodeCalls>>('node', {
    // A trainer announces its checkpoint files to this actor while the `checkpoint` call is still in progress.
    reentrant: true,
    create: ({ key }) => {
      checkLocal(key)
      return null
    },
    calls: {
      start: ({ from }, { job, slot, device }) => {
        checkCoordinator(from, job)
        if (init.stopping()) throw new UnreachableError('this node is stopping')
        return trainers.start(init.job(job), slot, device)
      },
      dismiss: ({ from }, { job, slot, leaves }) => {
        checkCoordinator(from, job)
        return trainers.dismiss(init.job(job), slot, leaves)
      },
      certify: ({ from }, { job, slot, peer }) => {
        checkLocal(from)
        const local = init.job(job).trainers.get(slot)
        if (local === undefined) throw new NotFoundError(`no trainer was started in ${slot}`)
        local.trainer = peer
        return { mesh: mesh.name, certificate: mesh.certifyTrainer(peer) }
      },
      checkpoint: async ({ from }, { job, slot }) => {
        if (from !== mesh.peer) checkCoordinator(from, job)
        const host = init.job(job).trainers.get(slot)?.host
        if (host === undefined) throw new NotFoundError(`no trainer runs in ${slot}`)
        return (await host.call('checkpoint', null, mesh.peer, { deadline: CHECKPOINT_TIMEOUT_MS })) as LastCheckpoint
      },
      locate: ({ from }, { job, checkpoint }) => {
        checkLocal(from)
        return init.files.checkpointPaths(init.job(job), checkpoint)
      },
      stays: () => !init.stopping(),
      notice: ({ from }, { job, slot, notice }) => {
        checkLocal(from)
        return init.notice(init.job(job), slot, notice)
      }
    }
  })
}
