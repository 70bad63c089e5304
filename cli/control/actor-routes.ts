import type { ActorService, Policy } from '../../actors/runtime/index.ts'
import { InvalidParametersError } from '../../common/index.ts'
import { stateFromJson, stateToJson } from './actor-state-json.ts'
import { body, closingError, json, jsonLines, type Route, rawBody } from './answer.ts'
import { MAX_BUNDLE_BYTES, MAX_CALL_BYTES, MAX_RESPONSE_BYTES } from './protocol.ts'

/** Returns the control socket's routes for actors, deployments and the policy. */
export function actorRoutes(actors: ActorService): [string, Route][] {
  return [
    [
      'POST deployments',
      async ({ request, response, url, signal }) => {
        const query = url.searchParams
        const api = query.get('api')
        const options = {
          name: query.get('name') ?? undefined,
          now: query.get('now') === 'true',
          ...(api === null ? {} : { api: Number(api) }),
          signal
        }
        json(response, await actors.deploy(await rawBody(request, MAX_BUNDLE_BYTES), options))
      }
    ],
    ['GET deployments', async ({ response, signal }) => json(response, await actors.deployments({ signal }))],
    [
      'POST deployments/*/rollback',
      async ({ request, response, parts, signal }) => {
        const { to, now } = (await body(request)) as { to?: string; now?: boolean }
        json(response, await actors.rollBack(parts[1] as string, { to, now: now === true, signal }))
      }
    ],
    [
      'POST deployments/*/undeploy',
      async ({ response, parts, signal }) => json(response, await actors.undeploy(parts[1] as string, { signal }))
    ],
    [
      'POST actors/*/erase',
      async ({ response, parts, signal }) => {
        await actors.erase(parts[1] as string, { signal })
        json(response, {})
      }
    ],
    [
      'GET actors/*/state',
      async ({ response, parts, signal }) => {
        const stored = await actors.getState(parts[1] as string, { signal })
        json(response, { ...stored, state: stateToJson(stored.state) })
      }
    ],
    [
      'POST actors/*/state',
      async ({ request, response, parts, signal }) => {
        // Whatever the GET route can return must fit.
        const { state, version } = (await body(request, MAX_RESPONSE_BYTES)) as { state?: unknown; version?: number }
        if (state === undefined) throw new InvalidParametersError('the request must have the new state under the key "state"')
        json(response, await actors.setState(parts[1] as string, stateFromJson(state), { version, signal }))
      }
    ],
    ['POST actors/*/kill', async ({ response, parts, signal }) => json(response, await actors.kill(parts[1] as string, { signal }))],
    ['GET actors', async ({ response, signal }) => json(response, await actors.actors({ signal }))],
    ['GET processes', async ({ response, signal }) => json(response, await actors.processes({ signal }))],
    [
      'POST actors/*/call',
      async ({ request, response, parts, signal }) => {
        const { method, argument, deadline } = (await body(request, MAX_CALL_BYTES)) as {
          method?: unknown
          argument?: unknown
          deadline?: number
        }
        if (typeof method !== 'string')
          throw new InvalidParametersError('the request must have the name of a method under the key "method"')
        const value = await actors.call(parts[1] as string, method, argument, { deadline, signal })
        json(response, { value: printable(value ?? null) })
      }
    ],
    [
      'GET actors/*/log',
      async ({ response, url, parts, signal }) => {
        const live = url.searchParams.get('live') === 'true'
        await jsonLines(response, actors.logs(parts[1] as string, { live, signal }), error => (signal.aborted ? closingError() : error))
      }
    ],
    ['GET policy', async ({ response, signal }) => json(response, await actors.policy(undefined, { signal }))],
    [
      'POST policy',
      async ({ request, response, signal }) => json(response, await actors.policy((await body(request)) as Partial<Policy>, { signal }))
    ]
  ]
}

/** Makes a value serializable as JSON: bytes become `{ base64 }`, and bigints become strings. */
function printable(value: unknown): unknown {
  if (value instanceof Uint8Array) return { base64: Buffer.from(value).toString('base64') }
  if (typeof value === 'bigint') return String(value)
  if (Array.isArray(value)) return value.map(printable)
  if (typeof value !== 'object' || value === null) return value
  return Object.fromEntries(Object.entries(value).map(([key, item]) => [key, printable(item)]))
}
