import { Hono } from 'hono'
import type { ExportedActor, Policy } from '../../actors/index.ts'
import { InvalidParametersError } from '../../common/index.ts'
import { stateFromJson, stateToJson, toPlainJson } from '../actor-state-json.ts'
import { checkResultSize } from '../call-result.ts'
import { type Env, jsonBody, rawBody, sendResult } from '../http.ts'
import { MAX_BUNDLE_BYTES, MAX_CALL_BYTES, MAX_RESPONSE_BYTES, MAX_STATE_LINE_LENGTH } from '../protocol.ts'
import { sendLines, started } from '../streams.ts'

// A name may be empty, so that the node explains the mistake instead of the router reporting an unknown route.
const ACTOR = '/actors/:address{[^/]*}'
const DEPLOYMENT = '/deployments/:name{[^/]*}'

/** Returns the routes for actors, deployments and the policy. */
export function actorRoutes(): Hono<Env> {
  const app = new Hono<Env>()
  app.get('/deployments', c => sendResult(c, c.var.node.actors.deployments({ signal: c.var.signal })))
  app.post('/deployments', async c => {
    const { name, now, api } = c.req.query()
    const options = { name, now: now === 'true', api: api === undefined ? undefined : Number(api), signal: c.var.signal }
    const deployed = await c.var.node.actors.deploy(await rawBody(c, MAX_BUNDLE_BYTES), options)
    c.set('detail', `version ${deployed.version} of ${deployed.names.join(', ')}`)
    return sendResult(c, deployed)
  })
  app.post(`${DEPLOYMENT}/rollback`, async c => {
    const { to, now } = await jsonBody<{ to?: string; now?: boolean }>(c)
    return sendResult(c, c.var.node.actors.rollBack(c.req.param('name'), { to, now: now === true, signal: c.var.signal }))
  })
  app.post(`${DEPLOYMENT}/undeploy`, c => sendResult(c, c.var.node.actors.undeploy(c.req.param('name'), { signal: c.var.signal })))
  app.get('/actors', c => sendResult(c, c.var.node.actors.actors({ signal: c.var.signal })))
  app.post(`${ACTOR}/erase`, async c =>
    c.json({ existed: await c.var.node.actors.erase(c.req.param('address'), { signal: c.var.signal }) })
  )
  app.post(`${ACTOR}/kill`, c => sendResult(c, c.var.node.actors.kill(c.req.param('address'), { signal: c.var.signal })))
  app.post(`${ACTOR}/recover`, async c =>
    sendResult(c, c.var.node.recover(c.req.param('address'), { force: (await jsonBody(c)).force === true, signal: c.var.signal }))
  )
  app.get(`${ACTOR}/state`, async c => {
    const stored = await c.var.node.actors.getState(c.req.param('address'), { signal: c.var.signal })
    return sendResult(c, { ...stored, state: stateToJson(stored.state) })
  })
  app.post(`${ACTOR}/state`, async c => {
    // Whatever the GET route can return must fit.
    const { state, version } = await jsonBody<{ state?: unknown; version?: number }>(c, MAX_RESPONSE_BYTES)
    if (state === undefined) throw new InvalidParametersError('the request must have the new state under the key "state"')
    return sendResult(c, c.var.node.actors.setState(c.req.param('address'), stateFromJson(state), { version, signal: c.var.signal }))
  })
  app.post(`${ACTOR}/call`, async c => {
    const { method, argument, deadline, node } = await jsonBody<{ method?: unknown; argument?: unknown; deadline?: number; node?: string }>(
      c,
      MAX_CALL_BYTES
    )
    if (typeof method !== 'string') throw new InvalidParametersError('the request must have the name of a method under the key "method"')
    const value = await c.var.node.actors.call(c.req.param('address'), method, argument, { deadline, node, signal: c.var.signal })
    checkResultSize(value)
    return sendResult(c, { value: toPlainJson(value ?? null) })
  })
  app.get(`${ACTOR}/log`, c =>
    sendLines(c, c.var.node.actors.logs(c.req.param('address'), { live: c.req.query('live') === 'true', signal: c.var.signal }))
  )
  app.get('/stored-actors', c => {
    const { prefix, after, limit } = c.req.query()
    return sendResult(
      c,
      c.var.node.actors.list({ prefix, after, limit: limit === undefined ? undefined : Number(limit), signal: c.var.signal })
    )
  })
  app.get('/stored-actors/export', async c => {
    const lines = async function* () {
      for await (const actor of c.var.node.actors.export({ prefix: c.req.query('prefix'), signal: c.var.signal })) yield stateToJson(actor)
    }
    return sendLines(c, await started(lines()))
  })
  app.post('/stored-actors/import', async c => {
    const { actors, replace } = await jsonBody(c, MAX_STATE_LINE_LENGTH)
    if (!Array.isArray(actors)) throw new InvalidParametersError('the request must have a list of actors under the key "actors"')
    c.set('detail', `${actors.length} actors`)
    return sendResult(
      c,
      c.var.node.actors.import(stateFromJson(actors) as ExportedActor[], { replace: replace === true, signal: c.var.signal })
    )
  })
  app.get('/processes', c => sendResult(c, c.var.node.actors.processes({ signal: c.var.signal })))
  app.get('/policy', c => sendResult(c, c.var.node.actors.policy(undefined, { signal: c.var.signal })))
  app.post('/policy', async c => {
    const change = await jsonBody<Partial<Policy>>(c)
    const policy = await c.var.node.actors.policy(change, { signal: c.var.signal })
    // The values of variables may be secrets.
    c.set('detail', JSON.stringify({ ...change, env: change.env?.map(({ name, variable }) => `${name}:${variable}`) }))
    return sendResult(c, policy)
  })
  return app
}
