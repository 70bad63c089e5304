import { createHandle } from '../../actors/client.ts'
import type { ActorPage, ActorService, ExportedActor, ImportResult, StoredState } from '../../actors/index.ts'
import { HttpCalls, MAX_STATE_LINE_LENGTH, stateFromJson, stateToJson, type Transport } from '../../web/client/index.ts'
import { mapClient, taskClient } from './work-client.ts'

const actor = (address: string): string => `/actors/${encodeURIComponent(address)}`
const deployment = (name: string): string => `/deployments/${encodeURIComponent(name)}`
const queryOf = (values: Record<string, string | number | undefined>): URLSearchParams =>
  new URLSearchParams(
    Object.entries(values).flatMap(([key, value]): [string, string][] => (value === undefined ? [] : [[key, String(value)]]))
  )

/** Implements the actor service by calling a node's control socket. */
export function actorClient(transport: Transport): ActorService {
  const get = <T>(path: string, signal?: AbortSignal) => transport.json<T>({ method: 'GET', path, signal })
  const post = <T>(path: string, signal?: AbortSignal, body?: unknown) => transport.json<T>({ method: 'POST', path, body, signal })
  return {
    tasks: taskClient(transport),
    maps: mapClient(transport),
    deploy(code, { name, api, now = false, signal } = {}) {
      const query = new URLSearchParams({ now: String(now) })
      if (name !== undefined) query.set('name', name)
      if (api !== undefined) query.set('api', String(api))
      return post(`/deployments?${query}`, signal, code)
    },
    rollBack: (name, { signal, ...body } = {}) => post(`${deployment(name)}/rollback`, signal, body),
    undeploy: (name, options) => post(`${deployment(name)}/undeploy`, options?.signal),
    deployments: options => get('/deployments', options?.signal),
    erase: async (address, options) => (await post<{ existed: boolean }>(`${actor(address)}/erase`, options?.signal)).existed,
    async getState(address, options) {
      const stored = await get<StoredState>(`${actor(address)}/state`, options?.signal)
      return { ...stored, state: stateFromJson(stored.state) }
    },
    setState: (address, state, { version, signal } = {}) => post(`${actor(address)}/state`, signal, { state: stateToJson(state), version }),
    kill: (address, options) => post(`${actor(address)}/kill`, options?.signal),
    async call(address, method, argument, { deadline, signal, node } = {}) {
      return (await post<{ value: unknown }>(`${actor(address)}/call`, signal, { method, argument, deadline, node })).value
    },
    at: (type, key) => createHandle(new HttpCalls(transport), type, key),
    list: ({ signal, ...range } = {}) => get<ActorPage>(`/stored-actors?${queryOf(range)}`, signal),
    async *export({ prefix, signal } = {}) {
      const call = { method: 'GET', path: `/stored-actors/export?${queryOf({ prefix })}`, maxLine: MAX_STATE_LINE_LENGTH, signal } as const
      for await (const line of transport.lines(call)) yield stateFromJson(line) as ExportedActor
    },
    import: (actors, { replace, signal } = {}) =>
      post<ImportResult>('/stored-actors/import', signal, { actors: stateToJson(actors), replace }),
    actors: options => get('/actors', options?.signal),
    processes: options => get('/processes', options?.signal),
    logs: (address, { live = false, signal } = {}) =>
      transport.lines({ method: 'GET', path: `${actor(address)}/log?live=${live}`, signal }),
    policy: (change, options) => (change === undefined ? get('/policy', options?.signal) : post('/policy', options?.signal, change))
  }
}
