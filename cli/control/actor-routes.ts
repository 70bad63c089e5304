import type { ActorService, Policy } from '../../actors/runtime/index.ts'
import { InvalidParametersError } from '../../common/index.ts'
import { stateFromJson, stateToJson } from './actor-state-json.ts'
import { body, jsonLines, type Route, rawBody } from './answer.ts'
import { MAX_BUNDLE_BYTES, MAX_CALL_BYTES, MAX_RESPONSE_BYTES } from './protocol.ts'

/** Returns the control socket's routes for actors, deployments and the policy. */
export function actorRoutes(actors: ActorService): Record<string, Route> {
  return {
    'POST deployments': async ({ request, url: { searchParams: query }, signal }) => {
      const api = query.has('api') ? Number(query.get('api')) : undefined
      const options = { name: query.get('name') ?? undefined, now: query.get('now') === 'true', api, signal }
      return await actors.deploy(await rawBody(request, MAX_BUNDLE_BYTES), options)
    },
    'GET deployments': ({ signal }) => actors.deployments({ signal }),
    'POST deployments/*/rollback': async ({ request, id, signal }) => {
      const { to, now } = await body<{ to?: string; now?: boolean }>(request)
      return await actors.rollBack(id, { to, now: now === true, signal })
    },
    'POST deployments/*/undeploy': ({ id, signal }) => actors.undeploy(id, { signal }),
    'POST actors/*/erase': ({ id, signal }) => actors.erase(id, { signal }),
    'GET actors/*/state': async ({ id, signal }) => {
      const stored = await actors.getState(id, { signal })
      return { ...stored, state: stateToJson(stored.state) }
    },
    'POST actors/*/state': async ({ request, id, signal }) => {
      // Whatever the GET route can return must fit.
      const { state, version } = await body<{ state?: unknown; version?: number }>(request, MAX_RESPONSE_BYTES)
      if (state === undefined) throw new InvalidParametersError('the request must have the new state under the key "state"')
      return await actors.setState(id, stateFromJson(state), { version, signal })
    },
    'POST actors/*/kill': ({ id, signal }) => actors.kill(id, { signal }),
    'GET actors': ({ signal }) => actors.actors({ signal }),
    'GET processes': ({ signal }) => actors.processes({ signal }),
    'POST actors/*/call': async ({ request, id, signal }) => {
      const { method, argument, deadline } = await body<{ method?: unknown; argument?: unknown; deadline?: number }>(
        request,
        MAX_CALL_BYTES
      )
      if (typeof method !== 'string') throw new InvalidParametersError('the request must have the name of a method under the key "method"')
      return { value: printable((await actors.call(id, method, argument, { deadline, signal })) ?? null) }
    },
    'GET actors/*/log': ({ response, url, id, signal }) =>
      jsonLines(response, actors.logs(id, { live: url.searchParams.get('live') === 'true', signal }), signal),
    'GET policy': ({ signal }) => actors.policy(undefined, { signal }),
    'POST policy': async ({ request, signal }) => actors.policy(await body<Partial<Policy>>(request), { signal })
  }
}

/** Makes a value serializable as JSON: bytes become `{ base64 }`, and bigints become strings. */
function printable(value: unknown): unknown {
  if (value instanceof Uint8Array) return { base64: Buffer.from(value).toString('base64') }
  if (typeof value === 'bigint') return String(value)
  if (Array.isArray(value)) return value.map(printable)
  if (typeof value !== 'object' || value === null) return value
  return Object.fromEntries(Object.entries(value).map(([key, item]) => [key, printable(item)]))
}
