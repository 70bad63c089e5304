import type { Clock, FencedError, Rng } from '../../common/index.ts'
import type { Address } from '../address.ts'
import type { RuntimeMesh } from '../runtime-types.ts'
import type { ArrayTransfers } from './array-transfers.ts'
import type { IncomingCall } from './incoming-call.ts'
import type { WorkerList, WorkerQuery } from './map-workers.ts'
import type { TurnScope } from './scope.ts'

/** What calls, streams and subscriptions need from their node in order to reach an actor. */
export interface RouterInit {
  mesh: RuntimeMesh
  transfers: ArrayTransfers
  clock: Clock
  random: Rng
  /** A random id that distinguishes this run of the node from its earlier runs. */
  bootId: string
  /** Returns the node at index `choice` in an actor's placement order. @throws OverloadedError if no member can host the actor */
  place(target: Address, choice: number): string
  mapWorkers(actor: string, query: WorkerQuery): Promise<WorkerList>
  /** Whether `caller` is the worker of a map, and gets an actor of this type on its own node. */
  usesOwnCopy(caller: string, actor: string): boolean
  /** Executes a call on this node. @throws Elsewhere, Refused, Moved */
  callLocal(target: Address, call: IncomingCall, choice: number, pinned: boolean): Promise<unknown>
  /** Whether the actor is active on this node, so that a call needs no routing. */
  isLocal(name: string): boolean
  /** Returns an error if the turn may no longer make calls because its actor has a newer epoch on another node. */
  stale(scope: TurnScope | undefined): FencedError | undefined
  subscribeLocal(target: Address, event: string, signal: AbortSignal, choice: number, pinned: boolean): Promise<AsyncIterable<Uint8Array>>
}
