import { Hono } from 'hono'
import type { Env } from '../http.ts'

/** Why a server should get no requests, or `ok`. The probes need no token, so they say no more than this word. */
export type Readiness = 'ok' | 'draining' | 'cannot write' | 'retired key' | 'no node'

/** Returns the routes that orchestrators and load balancers probe. */
export function healthRoutes(readiness: () => Promise<Readiness>): Hono<Env> {
  const headers = { 'cache-control': 'no-store' }
  return new Hono<Env>()
    .get('/healthz', c => c.text('ok\n', 200, headers))
    .get('/readyz', async c => {
      const state = await readiness()
      return c.text(`${state}\n`, state === 'ok' ? 200 : 503, headers)
    })
}
