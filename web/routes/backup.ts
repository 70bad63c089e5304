import { Hono } from 'hono'
import { type Env, rawBody, sendResult } from '../http.ts'
import { MAX_STATE_LINE_LENGTH } from '../protocol.ts'
import { sendLines, started } from '../streams.ts'

/** Returns the routes of `mesh backup` and `mesh restore`. */
export function backupRoutes(): Hono<Env> {
  const app = new Hono<Env>()
  // The parts are sent as lines, because a stream of bytes could not end with an error message.
  app.get('/backup', async c => {
    const lines = async function* () {
      for await (const item of c.var.node.backup({ results: c.req.query('results') === 'true', signal: c.var.signal }))
        yield 'bytes' in item ? { ...item, bytes: Buffer.from(item.bytes).toString('base64') } : item
    }
    return sendLines(c, await started(lines()))
  })
  app.post('/restore', async c => {
    const options = { replace: c.req.query('replace') === 'true', signal: c.var.signal }
    return sendResult(c, c.var.node.restore(await rawBody(c, MAX_STATE_LINE_LENGTH), options))
  })
  return app
}
