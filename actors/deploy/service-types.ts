/** The actor API that a node offers to programs and commands on its machine. */

import type { SetStateOptions, SetStateResult, StoredState } from '../administration.ts'
import type { CallTable, EventTable, Handle } from '../calls/handle.ts'
import type { ActorPage, ExportedActor, ImportOptions, ImportResult, ListOptions } from '../inventory/entry.ts'
import type { MapSessions } from '../map/sessions.ts'
import type { MeshTasks } from '../tasks/client.ts'
import type { Policy } from './policy.ts'

export interface DeployOptions {
  /** Deploys the bundle's only actor under this name instead of its own. */
  name?: string | undefined
  /** The runtime API version that the bundle was built for. @default this node's version */
  api?: number
  /**
   * Ends activations of other versions between two turns. Otherwise each keeps its version until it is passivated. An actor that a call has
   * pinned to a node stays there, if that node can run the new version.
   *
   * @default false
   */
  now?: boolean
  signal?: AbortSignal
}

export interface RollBackOptions {
  /** CID of a version, or its last characters. @default the one deployed before the current one */
  to?: string | undefined
  /** See {@link DeployOptions.now}. */
  now?: boolean
  signal?: AbortSignal | undefined
}

/** How many members have confirmed a change. */
export interface Told {
  /** The number of members that have confirmed it, including this node. */
  known: number
  /** The number of live members. */
  members: number
}

export interface Deployed extends Told {
  /** CID of the signed manifest. */
  version: string
  names: string[]
  /** Peer ids of the members that store the bundle. */
  holders: string[]
  warnings: string[]
}

/** A deployed name and its versions. */
export interface DeploymentStatus {
  name: string
  /** CID of the current version; null after an undeploy. */
  current: string | null
  methods: string[]
  /** Oldest first. */
  versions: { version: string; at: number; by: string }[]
}

/** An active actor. */
export interface ActorStatus {
  /** `name/key` */
  address: string
  /** Peer id of its node. */
  node: string
  /** CID of the bundle; null for an actor that the node's program registered. */
  version: string | null
  epoch: number
  busy: boolean
  /** Milliseconds since its last call. */
  idle: number
}

/** A process of deployed actors. */
export interface ProcessStatus {
  node: string
  names: string[]
  version: string
  pid: number | null
  state: string
  actors: number
  /** Resident memory and its limit, in bytes. */
  memory: number
  memoryLimit: number
  /** CPU time in milliseconds. */
  cpu: number
  network: boolean
}

export interface LogLine {
  node: string
  /** Milliseconds since 1970, by that node's clock. */
  time: number
  level: 'debug' | 'info' | 'warn' | 'error'
  text: string
  /** The actor that wrote the line. It is present in the log of `NAME/`, and is the bare name if the actor is unknown. */
  actor?: string
}

export interface ActorCallOptions {
  /** Timeout in milliseconds. */
  deadline?: number | undefined
  /** The peer id of the node that runs the actor. A process actor can only be reached with it. @default the actor's owner */
  node?: string | undefined
  signal?: AbortSignal
}

/** Deploys, calls and inspects actors. Aborting a `signal` rejects with AbortedError, but does not undo changes that were already made. */
export interface ActorService {
  readonly tasks: MeshTasks
  /** Runs maps for the HTTP API. A program that has joined the mesh uses its `map` instead. */
  readonly maps: MapSessions
  /** @param code - a bundle returned by `bundleModule` */
  deploy(code: Uint8Array, options?: DeployOptions): Promise<Deployed>
  rollBack(name: string, options?: RollBackOptions): Promise<Deployed>
  undeploy(name: string, options?: { signal?: AbortSignal }): Promise<Told>
  deployments(options?: { signal?: AbortSignal }): Promise<DeploymentStatus[]>
  /** Returns a typed handle to a deployed or registered actor. Of the definition, it uses only the name and the types. */
  at<Calls extends CallTable, Events extends EventTable = any>(
    type: { readonly name: string; readonly calls?: Calls; readonly events?: Events },
    key: string
  ): Handle<Calls, Events>
  /** @param address - `name/key` of a deployed or registered actor */
  call(address: string, method: string, argument: unknown, options?: ActorCallOptions): Promise<unknown>
  /**
   * Deletes an actor's state and timers without activating it. A turn in progress gets two seconds to finish and is then abandoned.
   * A fenced actor stops counting towards the mesh's limit a week later.
   *
   * @returns false if the actor had no stored state and no timers
   */
  erase(address: string, options?: { signal?: AbortSignal }): Promise<boolean>
  /** Reads an actor's state as it is stored. It works even if the actor is stuck or its state does not match the schema. */
  getState(address: string, options?: { signal?: AbortSignal }): Promise<StoredState>
  /**
   * Replaces an actor's state and keeps its timers. The current activation ends as it does for {@link erase}.
   *
   * @throws InvalidParametersError if the new state does not match the actor's schema; nothing is changed then
   */
  setState(address: string, state: unknown, options?: SetStateOptions): Promise<SetStateResult>
  /**
   * Ends an actor's activation without waiting for its turns. The committed state stays, and the next call activates the actor again.
   *
   * @returns the peer ids of the nodes on which an activation was killed; empty if the actor was not active
   */
  kill(address: string, options?: { signal?: AbortSignal }): Promise<string[]>
  /**
   * Lists a page of the mesh's actors, whether they are active or passivated.
   *
   * @throws NoQuorumError if too many nodes are down for a complete list
   */
  list(options?: ListOptions): Promise<ActorPage>
  /**
   * Yields the state and timers of each actor, in the order of {@link list}. A fenced actor has every write that was acknowledged before
   * the iteration began. One that has stored nothing is left out, although it may be listed.
   *
   * @throws as {@link list} does, possibly after some actors
   */
  export(options?: Pick<ListOptions, 'prefix' | 'signal'>): AsyncIterable<ExportedActor>
  /**
   * Stores exported actors without running their code or checking their schema. Pass about a thousand at a time. After a failure some
   * may have been written, and the call can be repeated.
   */
  import(actors: readonly ExportedActor[], options?: ImportOptions): Promise<ImportResult>
  /** Lists the active actors of every member that responds. */
  actors(options?: { signal?: AbortSignal }): Promise<ActorStatus[]>
  /** Lists the processes of deployed actors on every member that responds. */
  processes(options?: { signal?: AbortSignal }): Promise<ProcessStatus[]>
  /** Yields an actor's log lines from all nodes, or with `NAME/` those of every actor of that name. With `live`, it continues with new lines. */
  logs(address: string, options?: { live?: boolean; signal?: AbortSignal }): AsyncIterable<LogLine>
  /** Applies `change`, if given, and returns the policy for deployed actors. */
  policy(change?: Partial<Policy>, options?: { signal?: AbortSignal }): Promise<Policy>
}
