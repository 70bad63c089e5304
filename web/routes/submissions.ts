import { Hono } from 'hono'
import { InvalidParametersError, TooLargeError } from '../../common/index.ts'
import type { JobSpec } from '../../node/service-types.ts'
import { bodyChunks, type Env, jsonBody, sendResult } from '../http.ts'
import { MAX_REQUEST_BYTES } from '../protocol.ts'

/** Returns the routes that submit jobs. */
export function submissionRoutes(): Hono<Env> {
  const app = new Hono<Env>()
  app.post('/jobs', async c => sendResult(c, c.var.node.submit(await jsonBody<JobSpec>(c), { caller: c.var.caller, signal: c.var.signal })))
  // The node limits the upload, and reads no more than the archive's header has announced.
  app.post('/submissions', async c => {
    const { spec, upload } = await splitBody(bodyChunks(c, Number.POSITIVE_INFINITY))
    return sendResult(c, c.var.node.submit(spec, { upload, caller: c.var.caller, signal: c.var.signal }))
  })
  return app
}

/** Reads the specification, which is the first line, and returns the rest unread. @throws InvalidParametersError, TooLargeError */
async function splitBody(body: AsyncGenerator<Buffer>): Promise<{ spec: JobSpec; upload: AsyncIterable<Uint8Array> }> {
  let head: Buffer = Buffer.alloc(0)
  while (!head.includes('\n')) {
    if (head.length > MAX_REQUEST_BYTES) throw new TooLargeError(`the job's specification exceeds the limit of ${MAX_REQUEST_BYTES} bytes`)
    const next = await body.next()
    if (next.done) throw invalidBody()
    head = Buffer.concat([head, next.value])
  }
  const end = head.indexOf('\n')
  async function* upload(): AsyncGenerator<Uint8Array> {
    yield head.subarray(end + 1)
    yield* body
  }
  try {
    return { spec: { ...JSON.parse(String(head.subarray(0, end))) }, upload: upload() }
  } catch {
    throw invalidBody()
  }
}

function invalidBody(): Error {
  return new InvalidParametersError("the request body must be a line with the job's specification in JSON, followed by an archive")
}
