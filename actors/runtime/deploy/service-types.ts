/** What a node offers of its mesh's actors to whoever stands on the same machine. */
import type { SetStateOptions, SetStateResult, StoredState } from '../administration.ts'
import type { Policy } from './policy.ts'

export interface DeployOptions {
  /** Name for the only actor of the bundle, in the place of its own. */
  name?: string | undefined
  /** Version of the runtime that the bundle was made for. @default this one's */
  api?: number
  /** Activations of other versions end between two turns; else each stays what it is until it is passivated. @default false */
  now?: boolean
  signal?: AbortSignal
}

export interface RollBackOptions {
  /** CID of a version, or its last characters. @default the one deployed before the current one */
  to?: string | undefined
  /** As of {@link DeployOptions}. */
  now?: boolean
  signal?: AbortSignal | undefined
}

/** How far word of a deployment has come. */
export interface Told {
  /** Members that certainly know of it, of all that are alive. */
  known: number
  members: number
}

export interface Deployed extends Told {
  /** CID of the signed manifest. */
  version: string
  names: string[]
  /** Members that keep the bundle. */
  holders: string[]
  warnings: string[]
}

/** A name and what it stands for. */
export interface DeploymentStatus {
  name: string
  /** CID; null when it was undeployed. */
  current: string | null
  methods: string[]
  /** The oldest first. */
  versions: { version: string; at: number; by: string }[]
}

/** An active actor. */
export interface ActorStatus {
  /** `name/key` */
  address: string
  /** Peer id of its node. */
  node: string
  /** CID of the bundle; null for what the node's own program registered. */
  version: string | null
  epoch: number
  busy: boolean
  /** Since its last call, ms. */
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
  /** Resident memory, bytes, and what it may be. */
  memory: number
  memoryLimit: number
  /** Processor time, ms. */
  cpu: number
  network: boolean
}

export interface LogLine {
  node: string
  /** Milliseconds since 1970, by that node's clock. */
  time: number
  level: 'debug' | 'info' | 'warn' | 'error'
  text: string
}

export interface ActorCallOptions {
  /** ms */
  deadline?: number | undefined
  signal?: AbortSignal
}

/** An aborted `signal` ends the waiting with AbortedError; what was changed by then stays so. */
export interface ActorService {
  /** @param code - a bundle of `bundleModule` */
  deploy(code: Uint8Array, options?: DeployOptions): Promise<Deployed>
  rollBack(name: string, options?: RollBackOptions): Promise<Deployed>
  undeploy(name: string, options?: { signal?: AbortSignal }): Promise<Told>
  deployments(options?: { signal?: AbortSignal }): Promise<DeploymentStatus[]>
  /** @param address - `name/key` of a deployed actor, or of one that the node knows by its own program */
  call(address: string, method: string, argument: unknown, options?: ActorCallOptions): Promise<unknown>
  /**
   * Deletes an actor's state and timers without activating it. A turn in progress gets two seconds to finish and is then abandoned.
   * A fenced actor stops counting towards the mesh's limit a week later.
   */
  erase(address: string, options?: { signal?: AbortSignal }): Promise<void>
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
  /** Active actors of every member that answers. */
  actors(options?: { signal?: AbortSignal }): Promise<ActorStatus[]>
  /** Processes of deployed actors, of every member that answers. */
  processes(options?: { signal?: AbortSignal }): Promise<ProcessStatus[]>
  /** What an actor has said, wherever it was; with `live` also what it says from now on. */
  logs(address: string, options?: { live?: boolean; signal?: AbortSignal }): AsyncIterable<LogLine>
  /** What deployed actors may use, after `change` where there is one. */
  policy(change?: Partial<Policy>, options?: { signal?: AbortSignal }): Promise<Policy>
}
