// How actors and programs read their node's view of the mesh. It is a call to a built-in actor, so it also works in a sandbox.
import { setTimeout as sleep } from 'node:timers/promises'
import { isDeepStrictEqual } from 'node:util'
import type { Callable } from '../calls/handle.ts'

export const VIEW_ACTOR = 'gradmesh-nodes'
const POLL_INTERVAL_MS = 200

/** A live member of the mesh. */
export interface MeshNode {
  /** Its peer id, which `at(type, key, { node })` accepts. */
  node: string
  /** Its name in `mesh status`. */
  host: string
  /** Whether it is the caller's node. */
  self: boolean
  labels: Record<string, string>
  /** `memory` is in bytes. A device is free unless a job, an actor or another program holds it. */
  devices: { id: string; kind: 'gpu' | 'cpu'; name: string; memory?: number; free: boolean }[]
}

/** A running actor whose type has `placement: 'each-device'`. */
export interface DevicePeer {
  /** The key to pass to `at`. */
  key: string
  /** The peer id of its node. */
  node: string
  /** That node's name in `mesh status`. */
  host: string
  /** The id of its device on that node, such as `gpu:1`. */
  device: string
}

export interface ViewOptions {
  signal?: AbortSignal | undefined
}

/** Asks for the nodes, or with `actor` for the per-device actors of that type other than the key `except`. */
export interface ViewQuery {
  actor?: string
  except?: string
  /** The revision of an earlier reply. The reply has no list if it is still current. */
  since?: string | undefined
}

export interface ViewReply<T> {
  revision: string
  list?: T[]
}

function ask<T>(callable: Callable, query: ViewQuery, { signal }: ViewOptions): Promise<ViewReply<T>> {
  return callable.call({ actor: VIEW_ACTOR, key: 'view' }, 'read', query, { signal, idempotent: true }) as Promise<ViewReply<T>>
}

export async function readView<T>(callable: Callable, query: ViewQuery, options: ViewOptions = {}): Promise<T[]> {
  return (await ask<T>(callable, query, options)).list!
}

/** Yields the list now and whenever it differs, until `signal` aborts. It polls, so a slow reader holds nothing on the node. */
export async function* watchView<T>(callable: Callable, query: ViewQuery, { signal }: ViewOptions): AsyncGenerator<T[]> {
  let since: string | undefined
  let last: T[] | undefined
  try {
    for (;;) {
      const { revision, list } = await ask<T>(callable, { ...query, since }, { signal })
      since = revision
      if (list !== undefined && !isDeepStrictEqual(list, last)) {
        last = list
        yield structuredClone(list)
      }
      await sleep(POLL_INTERVAL_MS, undefined, { signal })
    }
  } catch (error) {
    if (!signal?.aborted) throw error
  }
}
