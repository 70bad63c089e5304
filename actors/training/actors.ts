import type { ActorType } from '../runtime/index.ts'
import type { CoordinatorCalls, JobCalls } from './job/definition.ts'
import type { NodeCalls } from './node/definition.ts'

/** Addresses a job's actor. The three types in this file are only names; `NodeAgent` registers their implementations. */
export const Job: ActorType<JobCalls> = { name: 'job' }

/** Addresses a job's coordinator. `crew` is its stored name, which all releases share. */
export const Coordinator: ActorType<CoordinatorCalls> = { name: 'crew' }

/** Addresses a node's own actor. */
export const Node: ActorType<NodeCalls> = { name: 'node' }
