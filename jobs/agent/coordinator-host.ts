// Runs the coordinators that belong on this node. Their placement follows from the membership view alone.

import { type ActorType, actor, type Handlers } from '../../actors/index.ts'
import { AdmissionError, NotFoundError, repeat } from '../../common/index.ts'
import { Coordinator, type CoordinatorCalls } from '../actors.ts'
import { type CoordinatorComponents, JobCoordinator } from '../coordinator/coordinator.ts'
import { claimSchema } from '../coordinator/parts.ts'
import { check, divisionSchema, findingSchema, heartbeatSchema, peerFailureSchema } from '../records.ts'
import { publishFinding } from './findings.ts'

/** How often the node checks which jobs it should coordinate. */
const WATCH_INTERVAL_MS = 200

/** Keeps activating the coordinators that belong on this node and deactivating the others. Returns functions that end that. */
export function hostCoordinators(node: CoordinatorComponents, type: ActorType<CoordinatorCalls>): (() => void)[] {
  const { mesh, runtime, clock, logger, jobs } = node
  const belongsHere = (id: string): boolean => jobs.get(id)!.result === undefined && runtime.owner(Coordinator.name, id) === mesh.peer
  const watch = (): void => {
    for (const [id, job] of jobs) {
      if (belongsHere(id)) {
        runtime.activate(type, id)
        node.queue.maintain(job)
        if (!node.stopping.aborted) node.voters.renew(job)
        // A coordinator that has just moved here does not yet know which workers can write a checkpoint.
        if (job.stopping && !job.ending && job.coordinator?.trainers !== undefined)
          node.completion.stop(job).catch(error => logger.error(`cannot stop job ${id}: ${error.message}`))
        continue
      }
      job.coordinatedElsewhere = true
      if (job.coordinator === undefined) continue
      job.coordinator.end()
      job.coordinator = undefined
      void runtime.deactivate(Coordinator, id)
    }
  }
  watch()
  // Without this warning, users would only see that workers were lost when a host drops large packets. If that host ran the
  // coordinator, the diagnosis can come before the new one has been activated.
  const unsubscribe = mesh.onBlackHole(({ message }) => {
    for (const [id, job] of jobs) if (belongsHere(id)) job.add({ type: 'log', level: 'warn', message, node: mesh.peer })
  })
  return [repeat(clock, WATCH_INTERVAL_MS, watch), unsubscribe]
}

/** Defines the actor of a job's coordinator. A node may report only on its own workers and slots. */
export function coordinatorActor(node: CoordinatorComponents): ActorType<CoordinatorCalls> {
  return actor<JobCoordinator, Handlers<JobCoordinator, CoordinatorCalls>>(Coordinator.name, {
    placement: { near: 'job' },
    create: async ({ key }) => {
      const job = node.jobs.get(key)
      if (job === undefined) throw new NotFoundError(`job ${key} is not known here yet`)
      if (job.result !== undefined) throw new NotFoundError(`job ${key} has ended (${job.result.state})`)
      const coordinator = new JobCoordinator(job, node)
      job.coordinator = coordinator
      await coordinator.begin()
      return coordinator
    },
    destroy: coordinator => coordinator.end(),
    calls: {
      enrol: ({ state, from }, request) => {
        const heartbeat = check('heartbeat', heartbeatSchema, request)
        if (heartbeat.member.node !== from || !heartbeat.member.slot.startsWith(`${from}/`)) throw notYours(from)
        return { ...state.heartbeat(heartbeat), workers: state.workers }
      },
      gone: ({ state, from }, { trainer, reason, leaves }) => {
        if ((state.nodeOf(trainer) ?? from) !== from) throw notYours(from)
        state.gone(trainer, reason === undefined ? undefined : String(reason).slice(0, 2000), leaves === true)
      },
      unfit: ({ state, from }, { slot, reason, certain }) => {
        if (!String(slot).startsWith(`${from}/`)) throw notYours(from)
        state.reportIneligible(slot, String(reason).slice(0, 2000), certain === true)
      },
      raised: ({ state, from }, { slot, message, step, mayBeLocal }) => {
        if (!String(slot).startsWith(`${from}/`)) throw notYours(from)
        const error = { node: from, step: Number(step), mayBeLocal: mayBeLocal === true }
        return { isLeftOut: state.reportError(error, String(message)) }
      },
      complain: ({ state, from }, request) => {
        const report = check('peer failure report', peerFailureSchema, request)
        if (state.nodeOf(report.trainer) !== from) throw notYours(from)
        state.reportPeerFailure(report)
      },
      claim: ({ state, from }, request) => {
        const claim = check('claim', claimSchema, request)
        if ((state.nodeOf(claim.trainer) ?? from) !== from) throw notYours(from)
        return state.claim(claim)
      },
      agree: ({ key, from }, { name, ...request }) => {
        const finding = check('finding', findingSchema, request)
        if (!finding.slot.startsWith(`${from}/`)) throw notYours(from)
        return publishFinding(node.mesh, key, name, finding)
      },
      divided: ({ state, key, from }, division) => {
        if (node.jobs.get(key)?.record.submitter !== from) throw new AdmissionError(`${from} has not submitted job ${key}`)
        state.division = check('division', divisionSchema, division)
      },
      status: ({ state }) => state.status()
    }
  })
}

function notYours(from: string): AdmissionError {
  return new AdmissionError(`${from} may report only on its own trainers`)
}
