/**
 * The calls between the workers of a script job. Each device has a worker, which runs the script as one rank. The worker of rank 0 leads
 * its generation (see leader.ts), and the first worker on each node looks after that node's folders.
 */

import { moduleUrl, processActor } from '../../../actors/index.ts'
import type { FolderState } from '../../../files/index.ts'
import type { Entry } from '../../../files/projects/index.ts'
import type { GenerationCalls, WorkerCalls, WorkerInit } from '../../../jobs/index.ts'
import type { NodePython } from '../../../jobs/python/index.ts'
import type { Restarts } from '../../../jobs/records.ts'
import type { NumaPlace } from '../../../mesh/index.ts'

export interface ScriptInit extends WorkerInit {
  python: NodePython
  /** The UUIDs of this node's GPUs, by device id. */
  gpus: Record<string, string>
  /** Where this worker's GPU is attached, on a machine with several sockets. */
  numa?: NumaPlace | undefined
}

/** What every call from a leader carries. A worker refuses calls for its predecessor in the slot, and those of an earlier attempt. */
export interface Addressed {
  trainer: string
  /** Names one start of the script on all ranks. */
  attempt: string
}

export type Counts = Restarts

/** What a restart would cost now. */
export interface Cost {
  /** How long all ranks have run since the last save. */
  unsavedMs: number
  /** The time since then. */
  pausedMs: number
}

/** What a rank remembers for the case that its leader is lost. */
export interface Notes {
  counts: Counts
  cost: Cost
  /** See `savesOfSoleWriter`. */
  soleSaves?: string[][]
}

/** A worker that is ready to start the script. */
export interface Prepared {
  /** A port that is free on its machine, and the addresses at which others may reach it. */
  port: number
  hosts: string[]
  /** The counts of its last attempt, if it has taken part in one. */
  counts?: Counts
  cost?: Cost
  /** The snapshots that its node knows of. */
  snapshots: string[]
}

/** How one rank has ended. */
export interface Exit {
  code: number | null
  signal: string | null
  /** When it failed or ended, in milliseconds since 1970. */
  time: number
  /** Its last exception, or else the last line of its standard error. */
  lastError: string
  /** Set if it was killed for exceeding its memory limit. It is the rest of a sentence whose subject is the rank. */
  overLimit?: string
  /** Whether its disk was full, or a signal may have killed a process that it has started. */
  isAbrupt?: boolean
}

/** Whether a rank may have left a truncated file, which must not replace a whole one. */
export function mayHaveCutFiles(exit: Exit | undefined): boolean {
  return exit !== undefined && (exit.signal !== null || exit.isAbrupt === true)
}

export interface Polled {
  exit?: Exit
  /** Whether the script has been ended because it was about to train without the other ranks. */
  lacksGroup?: boolean
  /** Set if the script has found other files or packages on this node than the user has. It names them and the remedy. */
  otherFiles?: string
  folder?: FolderState
  writing?: Writing
  /** The files in the project that no snapshot has yet, without logs. */
  written?: string[]
  barriers?: string[]
}

/** What a node's ranks have written in their project since its last snapshot: only `text`, or other files that are `busy` or `done`. */
export type Writing = 'nothing' | 'text' | 'busy' | 'done'

/** The snapshot that a node's working folder holds. */
export interface Restored {
  id: string
}

export interface Start {
  counts: Counts & Required<Pick<Counts, 'sizes'>>
  /** The members that have a rank. */
  trainers: string[]
  /** The arguments that follow the script's own. */
  restartArgs: string[]
  /** The address and port of each rank. */
  cluster: { host: string; port: number }[]
}

export type LeaderCalls = {
  /** Ends the worker's earlier attempt, once the leader of that one has taken its last snapshot. */
  prepare(request: Addressed & { generation: number; members: string }): Prepared
  /** Connects to the leader's port. For each of its hosts that answers, it returns this machine's address on that route. */
  probe(request: Addressed & { hosts: string[]; port: number }): Record<string, string>
  /** Replaces the content of the node's checkpoint folder with a snapshot, or with what the job began with. */
  restore(request: Addressed & { snapshot: string | null }): Entry[]
  start(request: Addressed & Start): void
  /** Returns how the rank has ended, and with `folder` also the state of the node's folders and the barriers that wait for them. */
  poll(request: Addressed & { folder: boolean; isUrgent?: boolean; notes?: Notes }): Polled
  /** See `PlainFolder.merge`. */
  merge(request: Addressed & { snapshot: string; listing: Entry[] }): Entry[]
  /** Brings the node's working folder up to a snapshot, or else to the newest. With `discards`, it also drops what no snapshot has. */
  updateFiles(request: Addressed & { id?: string; discards: boolean; inBackground?: boolean }): Restored
  /** Adds the changes in the node's working folder to the snapshot `after`, and returns the new id if there are any. */
  saveFiles(request: Addressed & { after: string; isSettled: boolean; isLast?: boolean; inBackground?: boolean }): string | null
  /** Lets the ranks at these barriers continue. */
  release(request: Addressed & { barriers: string[] }): void
  read(request: Addressed & { path: string; offset: number; length: number }): Uint8Array
  stop(request: Addressed): Exit | null
  /** Asks a leader to stop the script and take a last snapshot. It returns false if that takes longer, and must then be repeated. */
  suspend(request: Addressed): boolean
}

export type Request<Method extends keyof LeaderCalls> = Omit<Parameters<LeaderCalls[Method]>[0], keyof Addressed>

export type ScriptCalls = WorkerCalls & GenerationCalls & LeaderCalls

export const ScriptWorker = processActor<ScriptCalls>('script-worker', {
  process: moduleUrl(import.meta.url, './process'),
  restart: { intensity: 5, window: 60_000, backoff: 100 }
})
