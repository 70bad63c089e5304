import type { ActorType } from '../runtime/index.ts'
import type { CoordinatorCalls, JobCalls } from './job/definition.ts'
import type { NodeCalls } from './node/definition.ts'

/** How others address a job. Its behaviour is registered by the node, as are those below. */
export const Job: ActorType<JobCalls> = { name: 'job' }

/** How others address a job's crew. */
export const Coordinator: ActorType<CoordinatorCalls> = { name: 'crew' }

/** How others address a node's own actor. */
export const Node: ActorType<NodeCalls> = { name: 'node' }
