// Runs maps and tasks through the routes in web/routes/work.ts.

import { decodeValue, encodeValue } from '../../actors/client.ts'
import type { MapNews, MapSessions, MeshTasks, TaskStatus } from '../../actors/index.ts'
import { type Call, CBOR, MAX_RESPONSE_BYTES, type Transport } from '../../web/client/index.ts'

export function mapClient(transport: Transport): MapSessions {
  return {
    async open(request, { signal }) {
      const lines = transport.lines<{ id: string }>(posting('/maps', request, signal))
      const { id } = (await lines.next()).value
      // No line follows. If the response breaks off, the next exchange reports that.
      lines.next().catch(() => {})
      return id
    },
    exchange: async (id, batch, { signal } = {}) =>
      decodeValue(await transport.body(posting(`/maps/${encodeURIComponent(id)}`, batch, signal)), 'reply') as MapNews
  }
}

export function taskClient(transport: Transport): MeshTasks {
  const pathOf = (id: string) => `/tasks/${encodeURIComponent(id)}`
  const json = <T>(call: Call) => transport.json<T>(call)
  return {
    async start({ name }, key, method, argument, { signal, ...options } = {}) {
      return (await json<{ id: string }>(posting('/tasks', { address: `${name}/${key}`, method, argument, ...options }, signal))).id
    },
    async result<T>(id: string, { deadline = Infinity, signal }: { deadline?: number; signal?: AbortSignal } = {}) {
      const call: Call = { method: 'GET', path: `${pathOf(id)}/result?deadline=${deadline}`, headers: { accept: CBOR }, signal }
      return (decodeValue(await transport.body(call), 'result') as { value: T }).value
    },
    status: async (id, { signal } = {}) => (await json<{ status: TaskStatus }>({ method: 'GET', path: pathOf(id), signal })).status,
    cancel: async (id, { signal } = {}) => void (await json({ method: 'POST', path: `${pathOf(id)}/cancel`, signal })),
    retry: async (id, { signal, ...options } = {}) => void (await json(posting(`${pathOf(id)}/retry`, options, signal))),
    list: ({ signal } = {}) => transport.lines({ method: 'GET', path: '/tasks', signal })
  }
}

function posting(path: string, body: unknown, signal: AbortSignal | undefined): Call {
  const headers = { accept: CBOR, 'content-type': CBOR }
  return { method: 'POST', path, headers, body: encodeValue(body, 'request', MAX_RESPONSE_BYTES), signal }
}
