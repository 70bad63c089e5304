import { Hono } from 'hono'
import { InvalidParametersError, NotFoundError } from '../../common/index.ts'
import type { AccessService, TokenOptions } from '../../node/service-types.ts'
import { type Env, jsonBody, type RequestContext, sendResult } from '../http.ts'

/** Returns the routes for named tokens and for the log of administrative actions. */
export function tokenRoutes(): Hono<Env> {
  const app = new Hono<Env>()
  app.get('/tokens', c => sendResult(c, accessOf(c).tokens({ signal: c.var.signal })))
  app.post('/tokens', async c => {
    const { name, role, ttl } = await jsonBody<TokenOptions>(c)
    const created = await accessOf(c).createToken({ name, role, ttl, caller: c.var.caller, signal: c.var.signal })
    c.set('detail', `the ${role} token ${created.id} of ${name}`)
    return sendResult(c, created)
  })
  app.post('/tokens/find', async c => {
    const { token } = await jsonBody(c)
    if (typeof token !== 'string') throw new InvalidParametersError('the request must have a token under the key "token"')
    return sendResult(c, { found: await accessOf(c).findToken(token, { signal: c.var.signal }) })
  })
  app.post('/tokens/:token{[^/]*}/revoke', async c => {
    const revoked = await accessOf(c).revokeToken(c.req.param('token'), { signal: c.var.signal })
    c.set('detail', `the ${revoked.role} token ${revoked.id} of ${revoked.name}`)
    return sendResult(c, revoked)
  })
  app.get('/audit', c => {
    const limit = c.req.query('limit')
    return sendResult(c, accessOf(c).audit({ limit: limit === undefined ? undefined : Number(limit), signal: c.var.signal }))
  })
  return app
}

function accessOf(c: RequestContext): AccessService {
  const { access } = c.var.node
  if (access === undefined) throw new NotFoundError('this node has no named tokens and no audit log')
  return access
}
