import { formatAddress, parseAddress } from '../address.ts'
import { decodeEntry, type Inventory } from '../inventory/index.ts'
import type { Attempts } from './attempts.ts'
import { TASK_ACTOR, type TaskSummary } from './client.ts'
import { stateSchema } from './schema.ts'
import { statusOf } from './task-actor.ts'

/** Yields the tasks of the whole mesh in the order of their ids, without activating them. */
export async function* listTasks(inventory: Inventory, attempts: Attempts, signal?: AbortSignal): AsyncGenerator<TaskSummary> {
  for await (const entry of inventory.export({ prefix: `${TASK_ACTOR}/`, signal })) {
    const state = stateSchema.parse(decodeEntry(entry).state ?? {})
    const { request, outcome } = state
    // Asking for an unknown id leaves an actor without a request.
    if (request === undefined) continue
    const id = parseAddress(entry.address).key
    const task = { id, address: formatAddress(request.to), method: request.method, status: await statusOf(state, attempts, id) }
    yield outcome === undefined || outcome.kind === 'done'
      ? task
      : { ...task, error: { name: outcome.error.name, message: outcome.error.message } }
  }
}
