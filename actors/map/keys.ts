// The key of a map's worker decides its process, so that it gets the same one whatever activates it.

/** This many characters tell the nodes of a mesh apart. */
export const SUFFIX_LENGTH = 10
/** A node tries this many inputs alone at a time, if its memory allows. */
export const ISOLATED_WORKERS = 4

export interface WorkerKey {
  /** `map/` once for each level of nesting, and then the node unless the actor is fenced. */
  prefix: string
  slot: number
  /** Whether the worker takes the inputs that are suspected of killing a process. */
  isIsolated: boolean
}

export function workerKey({ prefix, slot, isIsolated }: WorkerKey): string {
  return `${prefix}${isIsolated ? 'alone-' : ''}${slot}`
}

/** Returns undefined unless the key is that of a map's worker. */
export function parseWorkerKey(key: string): WorkerKey | undefined {
  const [, prefix, alone, slot] = /^((?:map\/)+(?:[^/]+\/)?)(alone-)?(\d{1,4})(?:@\w+)?$/.exec(key) ?? []
  return prefix === undefined ? undefined : { prefix, slot: Number(slot), isIsolated: alone !== undefined }
}

interface Placed {
  needs?: { devices?: unknown }
  placement?: unknown
}

/** Whether a deployed actor shares its process with no other. */
export function hasOwnProcess({ needs, placement }: Placed, key: string): boolean {
  const worker = parseWorkerKey(key)
  return placement === 'each-device' || (worker !== undefined && (worker.isIsolated || needs?.devices !== undefined))
}

/**
 * Names the process of a deployed actor among those of its type, or returns undefined for the common process of its bundle.
 *
 * @param count - the number of processes that the type's other workers share
 */
export function processOf(definition: Placed, key: string, count: number): string | undefined {
  if (hasOwnProcess(definition, key)) return key
  const worker = parseWorkerKey(key)
  return worker && String(worker.slot % count)
}
