import { type ActorType, actor, type Handlers } from '../../actors/index.ts'
import { NotFoundError, orTimeout, UnreachableError } from '../../common/index.ts'
import { withShareDataAdvice } from '../../files/sharing/advice.ts'
import { overload } from '../../mesh/index.ts'
import { Coordinator, Node, type NodeCalls } from '../actors.ts'
import { slotName } from '../coordinator/members.ts'
import type { Environments } from '../environments/environments.ts'
import type { Files } from '../files/file-exchange.ts'
import { mainFilesOf } from '../files/listing.ts'
import { completeCheckpoints } from '../files/offers.ts'
import { checkCoordinatorHost } from '../job-actor.ts'
import { MachineMeter } from '../machine-use.ts'
import type { JobQueue } from '../queue/job-queue.ts'
import { groupRecord } from '../records.ts'
import type { Resources } from '../resources.ts'
import { localStacks } from '../stacks/collect.ts'
import type { LastCheckpoint, WorkerNotice } from '../worker.ts'
import { ended, type JobCompletion } from './completion.ts'
import { agreeOn } from './findings.ts'
import { type AgentContext, jobNamed, type LocalJob } from './local-job.ts'
import type { LocalWorkers } from './local-workers.ts'
import { settleStepError } from './step-errors.ts'
import type { JobVoters } from './voters.ts'
import { workerProgress } from './worker-progress.ts'

type NodeActorInit = AgentContext & {
  environments: Environments
  files: Files
  queue: JobQueue
  workers: LocalWorkers
  completion: JobCompletion
  resources: Resources
  voters: JobVoters
}

/** How long a request to start a worker waits for the job's record. */
const RECORD_TIMEOUT_MS = 3000

/**
 * Defines the actor through which a node is controlled. Only the node that hosts a job's coordinator may start and stop the job's
 * workers. That node and this one may request a checkpoint. Any node may call `stays`, `resources`, `machine`, `stacks`,
 * `packWheels`, `saveFiles` and `unfinishedBytes`. The other calls are for this node's own workers.
 */
export function nodeActor(init: NodeActorInit): ActorType<NodeCalls> {
  const { mesh, runtime, jobs, workers, stopping } = init
  const meter = new MachineMeter(init)
  const checkLocal = (peer: string) => {
    if (peer !== mesh.peer) throw new UnreachableError(`this is node ${mesh.peer}, not ${peer}`)
  }
  const deviceOf = (job: string, slot: string): string => {
    const local = jobNamed(jobs, job).workers.get(slot)
    if (local === undefined) throw new NotFoundError(`no trainer runs in ${slot}`)
    return local.device
  }
  return actor<null, Handlers<null, NodeCalls>>(Node.name, {
    // A worker announces its checkpoint files to this actor while the `checkpoint` call is still in progress.
    reentrant: true,
    create: ({ key }) => {
      checkLocal(key)
      return null
    },
    calls: {
      start: async ({ from }, { job, slot, device, part }) => {
        checkCoordinatorHost(runtime, from, job)
        if (!jobs.has(job)) await waitForRecord(mesh, job)
        if (stopping.aborted) throw new UnreachableError('this node is stopping')
        return await workers.start(jobNamed(jobs, job), slot, device, part)
      },
      dismiss: ({ from }, { job, slot, leaves }) => {
        checkCoordinatorHost(runtime, from, job)
        return workers.dismiss(jobNamed(jobs, job), slot, leaves)
      },
      certify: ({ from }, { job, slot, peer }) => {
        checkLocal(from)
        const local = jobNamed(jobs, job).workers.get(slot)
        if (local === undefined) throw new NotFoundError(`no trainer was started in ${slot}`)
        local.trainer = peer
        return { mesh: mesh.name, certificate: mesh.certifyTrainer(peer) }
      },
      verify: ({ from }, { certificate, peer }) => {
        checkLocal(from)
        mesh.host.authority.verify(certificate, peer)
      },
      relays: ({ from }, { trainer }) => {
        checkLocal(from)
        return relaysFor(mesh, trainer)
      },
      checkpoint: async ({ from }, { job, slot, ...request }) => {
        if (from !== mesh.peer) checkCoordinatorHost(runtime, from, job)
        const host = jobNamed(jobs, job).workers.get(slot)?.host
        if (host === undefined) throw new NotFoundError(`no trainer runs in ${slot}`)
        // The caller decides how long it waits.
        return (await host.call('checkpoint', request, mesh.peer, { deadline: Number.POSITIVE_INFINITY })) as LastCheckpoint | null
      },
      saveFiles: async (_, { job, slot }) => {
        await jobNamed(jobs, job).workers.get(slot)?.host.call('saveFiles', null, mesh.peer, { deadline: Number.POSITIVE_INFINITY })
      },
      unfinishedBytes: (_, { job, slot }) => workerProgress(jobNamed(jobs, job).workers.get(slot)?.host, mesh.peer),
      locate: ({ from }, { job, checkpoint, part }) => {
        checkLocal(from)
        return init.files.checkpointPaths(jobNamed(jobs, job), checkpoint, part)
      },
      beginMirror: ({ from }, { job, ...request }) => {
        checkLocal(from)
        return init.files.beginMirror(jobNamed(jobs, job), request)
      },
      endMirror: ({ from }, { job, checkpoint }) => {
        checkLocal(from)
        return init.files.endMirror(jobNamed(jobs, job), checkpoint)
      },
      checkpoints: ({ from }, { job }) => {
        checkLocal(from)
        return completeCheckpoints(init.files.list(jobNamed(jobs, job)).map(file => file.name))
      },
      snapshot: ({ from }, { job, id, priority = 'awaited', ...options }) => {
        checkLocal(from)
        return init.files.snapshotPaths(jobNamed(jobs, job), id, priority, options)
      },
      agree: ({ from }, { job, slot, name, text }) => {
        checkLocal(from)
        return agreeOn(init, jobNamed(jobs, job), name, text === null ? undefined : { slot, text })
      },
      slots: ({ from }, { job }) => {
        checkLocal(from)
        return init.queue.share(jobNamed(jobs, job)).slots.map(slotName)
      },
      leader: ({ from }, { job, trainer }) => {
        checkLocal(from)
        return jobNamed(jobs, job).leaderOr(trainer)
      },
      accepts: ({ from }, group) => {
        checkLocal(from)
        return init.voters.learn(groupRecord.decode(group))
      },
      takeSpare: ({ from }, { job, slot, key }) => {
        checkLocal(from)
        return workers.spares.take(deviceOf(job, slot), jobNamed(jobs, job).record.owner, key)
      },
      prepareSpare: ({ from }, { job, slot, recipe }) => {
        checkLocal(from)
        if (init.warmStart) workers.spares.prepare(deviceOf(job, slot), jobNamed(jobs, job).record.owner, recipe)
      },
      wheels: ({ from }, { job, request }) => {
        checkLocal(from)
        const { submitter, voters } = jobNamed(jobs, job).record
        return init.environments.fetchForWorker(request, [submitter, ...voters])
      },
      packWheels: (_, request) => init.environments.packWheels(request),
      stays: () => !stopping.aborted,
      resources: () => init.resources.local,
      machine: () => meter.measure(),
      stacks: (_, { job }) => localStacks(jobNamed(jobs, job)),
      notice: ({ from }, { job, slot, notice }) => {
        checkLocal(from)
        return handleNotice(init, jobNamed(jobs, job), slot, notice)
      }
    }
  })
}

/** Returns what the node's call `relays` does. */
export function relaysFor(mesh: AgentContext['mesh'], trainer: string): ReturnType<NodeCalls['relays']> {
  const relays = mesh.relaysOf(trainer)
  // A trainer asks about a peer only if that is slow to answer. The peer may then need this node to reach the trainer.
  const self = relays.length === 0 ? [] : [{ peer: mesh.peer, addresses: mesh.host.listening() }]
  const isNeeded = self.length > 0 || mesh.capabilities(mesh.peer)?.relays !== undefined
  return { relays, own: isNeeded ? [...mesh.relaysOf(mesh.peer), ...self] : null, alive: mesh.alive() }
}

/** A job's record spreads by gossip, so its coordinator's first call can arrive sooner. A refusal would start the job without this node. */
async function waitForRecord(mesh: AgentContext['mesh'], job: string): Promise<void> {
  const { promise, resolve } = Promise.withResolvers<void>()
  const unsubscribe = mesh.records.on('job', ({ key }) => key === job && resolve())
  await orTimeout(promise, RECORD_TIMEOUT_MS, () => {}).finally(unsubscribe)
}

/** Whether this node has lost at least half of the job's first voters, which were alive when the job was submitted. */
function isCutOff(mesh: AgentContext['mesh'], { record: { voters } }: LocalJob): boolean {
  const dead = mesh.members().filter(({ peer, state }) => state === 'dead' && voters.includes(peer))
  return 2 * dead.length >= voters.length
}

async function handleNotice(init: NodeActorInit, job: LocalJob, slot: string, notice: WorkerNotice): Promise<void> {
  if (job.isChangingBranch) return
  switch (notice.type) {
    case 'events':
      for (const event of notice.events) job.add(event)
      return
    case 'slowLink':
      return overload.noteSlowLink()
    case 'files':
      return await init.files.offer(job, notice.names, notice)
    case 'awaitsFiles':
      return init.files.hurry(job)
    case 'finished': {
      const { step, samples, accuracy, loss, testLoss, score, dataWaitMs } = notice
      const outcome = { step, samples, accuracy, loss, testLoss, score, dataWaitMs }
      return await init.completion.conclude(job, { ...ended('done', ''), ...outcome, files: mainFilesOf(job) })
    }
    case 'failed': {
      const cause = notice.otherCode === undefined ? '' : `${notice.otherCode}; `
      if (notice.inStep !== undefined) {
        settleStepError(init, job, { ...notice.inStep, slot, message: notice.message }, cause).catch(error =>
          init.logger.warn(`cannot report the error of ${slot}: ${error.message}`)
        )
        return
      }
      if (notice.mends === 'nothing' && !(notice.alone && isCutOff(init.mesh, job)))
        return init.completion.failFrom(job, slot, notice.message)
      const message = notice.mends === 'elsewhere' ? cause + withRemedy(init, job, notice.message) : notice.message
      const idle = notice.mends === 'elsewhere' && { idleNode: init.mesh.peer }
      job.add({ type: 'log', level: notice.isWarning ? 'warn' : 'error', message, node: init.mesh.peer, ...idle })
      if (notice.mends !== 'elsewhere') return job.workers.get(slot)?.host.crash(notice.message)
      await init.workers.dismiss(job, slot)
      await init.runtime.at(Coordinator, job.record.job).call('unfit', { slot, reason: message, certain: notice.certain === true })
    }
  }
}

/** The path of data that only this node lacks is right, so its error needs other advice. */
function withRemedy({ mesh }: NodeActorInit, { record }: LocalJob, message: string): string {
  const { shareData, scriptArgs } = record.spec as { shareData?: boolean; scriptArgs?: string[] }
  return mesh.peer === record.submitter || shareData || scriptArgs ? message : withShareDataAdvice(message)
}
