// The routes with which a program that is not a member of the mesh runs maps and tasks. Their values are sent as those of calls are.
import { once } from 'node:events'
import { Hono } from 'hono'
import { encodeValue, parseAddress } from '../../actors/client.ts'
import type { MapBatch, MapRequest, RetryOptions, TaskOptions } from '../../actors/index.ts'
import { InvalidParametersError } from '../../common/index.ts'
import { stateToJson } from '../actor-state-json.ts'
import { type Env, type RequestContext, sendResult } from '../http.ts'
import { CBOR, MAX_MAP_BATCH_BYTES, MAX_RESPONSE_BYTES } from '../protocol.ts'
import { sendLines, started } from '../streams.ts'
import { argumentOf } from './calls.ts'

interface TaskRequest extends TaskOptions {
  address: string
  method: string
  argument?: unknown
}

export function workRoutes(): Hono<Env> {
  const app = new Hono<Env>()
  const tasksOf = (c: RequestContext) => c.var.node.actors.tasks
  app.post('/maps', async c => {
    const { signal } = c.var
    const id = await c.var.node.actors.maps.open(await objectOf<MapRequest>(c), { signal })
    // The map lasts as long as this response.
    const lines = async function* () {
      yield { id }
      if (!signal.aborted) await once(signal, 'abort')
    }
    return await sendLines(c, lines())
  })
  app.post('/maps/:id', async c => {
    const batch = await objectOf<MapBatch>(c, MAX_MAP_BATCH_BYTES)
    return sendValue(c, await c.var.node.actors.maps.exchange(c.req.param('id'), batch, { signal: c.var.signal }))
  })
  app.get('/tasks', async c => sendLines(c, await started(tasksOf(c).list({ signal: c.var.signal }))))
  app.post('/tasks', async c => {
    const { address, method, argument, id, idempotent, retries, deadline, keep } = await objectOf<TaskRequest>(c)
    const { actor, key } = parseAddress(String(address))
    const options = { id, idempotent, retries, deadline, keep, signal: c.var.signal }
    return c.json({ id: await tasksOf(c).start<any, any>({ name: actor }, key, method, argument, options) })
  })
  app.get('/tasks/:id', async c => c.json({ status: await tasksOf(c).status(c.req.param('id'), { signal: c.var.signal }) }))
  app.get('/tasks/:id/result', async c => {
    const deadline = Number(c.req.query('deadline') ?? Infinity)
    if (!(deadline > 0)) throw new InvalidParametersError('the deadline must be a positive number of milliseconds')
    return sendValue(c, { value: await tasksOf(c).result(c.req.param('id'), { deadline, signal: c.var.signal }) })
  })
  app.post('/tasks/:id/cancel', c => sendResult(c, tasksOf(c).cancel(c.req.param('id'), { signal: c.var.signal })))
  app.post('/tasks/:id/retry', async c => {
    const { idempotent, retries, deadline } = await objectOf<RetryOptions>(c)
    return sendResult(c, tasksOf(c).retry(c.req.param('id'), { idempotent, retries, deadline, signal: c.var.signal }))
  })
  return app
}

/** Reads a body in JSON or CBOR. Whoever uses its fields checks them. */
async function objectOf<T>(c: RequestContext, limit?: number): Promise<T> {
  const value = (await argumentOf(c, limit)) ?? {}
  if (typeof value === 'object') return value as T
  throw new InvalidParametersError('the request body is not an object')
}

function sendValue(c: RequestContext, value: object): Response {
  if (c.req.header('accept')?.includes(CBOR)) return c.body(encodeValue(value, 'reply', MAX_RESPONSE_BYTES), 200, { 'content-type': CBOR })
  return c.json(stateToJson(value) as object)
}
