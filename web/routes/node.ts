import { Hono } from 'hono'
import { InvalidParametersError, NotFoundError } from '../../common/index.ts'
import { type UnpackedFile, unpackedFiles } from '../../files/index.ts'
import { version } from '../../jobs/version.ts'
import { type DrainOptions, isFinal, type JobEvent, type JobFile, type NodeService, type OutputPiece } from '../../node/service-types.ts'
import { managedJob, mayManage, requestedJob } from '../callers.ts'
import { sendDownload } from '../downloads.ts'
import { closingError, type Env, jsonBody, type RequestContext, sendResult } from '../http.ts'
import { sendLines, started } from '../streams.ts'
import { actorRoutes } from './actors.ts'
import { backupRoutes } from './backup.ts'
import { submissionRoutes } from './submissions.ts'
import { tokenRoutes } from './tokens.ts'
import { workRoutes } from './work.ts'

// A name may be empty, so that the node explains the mistake instead of the router reporting an unknown route.
const JOB = '/jobs/:job{[^/]*}'
const MEMBER = '/members/:member{[^/]*}'
const PURPOSES = ['keep', 'temporary', 'actor'] as const

/** The operations that read jobs. Both a node and a set of run folders have them. */
export type JobReader = Pick<NodeService, 'jobs' | 'job' | 'follow' | 'files' | 'file'>

export const nodeOf = (c: RequestContext): JobReader => c.var.node

/** Returns the routes that read jobs. */
export function jobRoutes(readerOf: (c: RequestContext) => JobReader): Hono<Env> {
  return new Hono<Env>()
    .get('/jobs', c => sendResult(c, readerOf(c).jobs({ signal: c.var.signal })))
    .get(JOB, async c => sendResult(c, readerOf(c).job(await requestedJob(c), { signal: c.var.signal })))
    .get(`${JOB}/events`, async c => sendEvents(c, readerOf(c), await requestedJob(c)))
    .get(`${JOB}/files`, async c => {
      const job = await requestedJob(c)
      const files = await readerOf(c).files(job, { signal: c.var.signal })
      return sendResult(c, wantsUnpacked(c) ? await unpacked(c, readerOf(c), job, files) : files)
    })
    .get(`${JOB}/files/:name{[^/]*}`, async c => {
      const [job, name] = [await requestedJob(c), c.req.param('name')]
      const purpose = PURPOSES.find(known => known === (c.req.query('purpose') ?? 'keep'))
      if (purpose === undefined) throw new InvalidParametersError(`the parameter "purpose" must be one of ${PURPOSES.join(', ')}`)
      const { caller, signal } = c.var
      // The purpose decides how long a job is kept, so it counts only for those who may delete the job.
      const counts = mayManage(caller, {}) || mayManage(caller, await readerOf(c).job(job, { signal }))
      const read = (offset: number, isPeek: boolean) =>
        readerOf(c).file(job, name, { signal, offset, purpose: counts && !isPeek ? purpose : 'temporary' })
      const files = await readerOf(c).files(job, { signal })
      const file = files.find(file => file.name === name)
      if (file !== undefined) return sendDownload(c, { name, bytes: file.bytes, version: file.cid, read })
      if (wantsUnpacked(c)) {
        const inner = (await unpacked(c, readerOf(c), job, files)).find(file => file.name === name)
        if (inner?.read === undefined) throw new NotFoundError(`job ${job} has no file '${name.slice(0, 200)}'`)
        return sendDownload(c, { name, bytes: inner.bytes, version: inner.cid, read: inner.read })
      }
      // The reader knows best why the file cannot be read.
      for await (const _ of read(0, true)) break
      throw new NotFoundError(`job ${job} has no file '${name.slice(0, 200)}' yet`)
    })
}

const wantsUnpacked = (c: RequestContext): boolean => c.req.query('unpacked') === 'true'

/** Returns a job's files with those inside its snapshot. Reading one of these does not make the snapshot count as fetched. */
function unpacked(c: RequestContext, reader: JobReader, job: string, files: JobFile[]): Promise<UnpackedFile[]> {
  return unpackedFiles(files, (name, offset) => reader.file(job, name, { signal: c.var.signal, offset, purpose: 'temporary' }))
}

/** Returns the routes for all operations of a node. */
export function nodeRoutes(): Hono<Env> {
  const app = new Hono<Env>()
  app.route('/', jobRoutes(nodeOf))
  app.route('/', actorRoutes())
  app.route('/', workRoutes())
  app.route('/', backupRoutes())
  app.route('/', submissionRoutes())
  app.route('/', tokenRoutes())
  const managed = async (c: RequestContext) => managedJob(c, await requestedJob(c))
  app.get('/ping', c => c.json({ pid: process.pid, version }))
  app.get('/status', c => sendResult(c, c.var.node.status({ signal: c.var.signal })))
  app.get('/resources', c => sendResult(c, c.var.node.resources({ signal: c.var.signal })))
  app.post('/links', async c => sendResult(c, c.var.node.measureLinks({ ...(await jsonBody(c)), signal: c.var.signal })))
  app.get(`${JOB}/output`, async c => sendLines(c, await started(outputOf(c, await requestedJob(c)))))
  app.post(`${JOB}/stop`, async c => sendResult(c, c.var.node.stop(await managed(c), { caller: c.var.caller, signal: c.var.signal })))
  app.post(`${JOB}/recover`, async c =>
    sendResult(c, c.var.node.recoverJob(await requestedJob(c), { force: (await jsonBody(c)).force === true, signal: c.var.signal }))
  )
  app.post(`${JOB}/stacks`, async c => sendResult(c, c.var.node.stacks(await managed(c), { signal: c.var.signal })))
  app.post(`${JOB}/spread`, async c => {
    const job = await managed(c)
    const view = c.var.node.spread?.(job, await jsonBody(c), { signal: c.var.signal })
    if (view === undefined) throw new NotFoundError('this node does not run the jobs of mesh python')
    return await sendResult(c, view)
  })
  app.post(`${JOB}/pin`, async c => sendResult(c, c.var.node.pin(await managed(c), { signal: c.var.signal })))
  app.post(`${JOB}/unpin`, async c => sendResult(c, c.var.node.unpin(await managed(c), { signal: c.var.signal })))
  app.post(`${JOB}/fetched`, async c => sendResult(c, c.var.node.markFetched(await managed(c), { signal: c.var.signal })))
  app.post(`${JOB}/remove`, async c =>
    sendResult(c, c.var.node.removeJob(await managed(c), { force: (await jsonBody(c)).force === true, signal: c.var.signal }))
  )
  app.get('/retention', c => sendResult(c, c.var.node.retention(undefined, { signal: c.var.signal })))
  app.post('/retention', async c => sendResult(c, c.var.node.retention(await jsonBody(c), { signal: c.var.signal })))
  app.post('/allow/requirements', c => sendResult(c, c.var.node.allowRequirements({ signal: c.var.signal })))
  app.post('/invite', async c => {
    const { ttl, once = false, short = false } = await jsonBody(c)
    if (typeof ttl !== 'number' || !(ttl > 0)) throw new InvalidParametersError('an invite requires a positive ttl in milliseconds')
    if (typeof once !== 'boolean') throw new InvalidParametersError('"once" must be true or false')
    if (typeof short !== 'boolean') throw new InvalidParametersError('"short" must be true or false')
    const invite = await c.var.node.invite({ ttl, once, short, signal: c.var.signal })
    c.set('detail', c.var.node.access?.describeInvite?.(invite))
    return c.json({ invite, ...(once && { once }) })
  })
  app.get('/invites', c => sendResult(c, c.var.node.invites({ signal: c.var.signal })))
  // The invite may be a whole token, which must not appear in a URL and so in logs.
  app.post('/invites/withdraw', async c => {
    const { invite } = await jsonBody(c)
    if (typeof invite !== 'string') throw new InvalidParametersError('"invite" must be the id of an invite, or the invite itself')
    const withdrawn = await c.var.node.withdrawInvite(invite, { signal: c.var.signal })
    c.set('detail', `the invite ${withdrawn.id}`)
    return c.json(withdrawn)
  })
  app.post('/key/rotate', async c => {
    const { key } = await jsonBody(c)
    if (typeof key !== 'string') throw new InvalidParametersError('"key" must be the peer id of the new key')
    return sendResult(c, c.var.node.rotateKey(key, { signal: c.var.signal }))
  })
  app.post(`${MEMBER}/drain`, async c => {
    const { deadline, undo } = await jsonBody<DrainOptions>(c)
    const drained = await c.var.node.drain(c.req.param('member'), { deadline, undo, signal: c.var.signal })
    c.set('detail', `${undo ? 'the end of the drain' : 'the drain'} of ${drained.host}`)
    return c.json(drained)
  })
  app.post(`${MEMBER}/revoke`, c => {
    const rollBack = c.req.query('rollBack') ?? 'false'
    if (rollBack !== 'true' && rollBack !== 'false') throw new InvalidParametersError('the parameter "rollBack" must be true or false')
    return sendResult(c, c.var.node.revokeMember(c.req.param('member'), { rollBack: rollBack === 'true', signal: c.var.signal }))
  })
  // Leaving closes this server too. No signal is passed, so that the shutdown does not abort the call that caused it.
  app.post('/leave', c => sendResult(c, c.var.node.leave()))
  return app
}

async function* outputOf(c: RequestContext, job: string): AsyncGenerator<OutputPiece> {
  const { node, device = '', from, to } = c.req.query()
  const range = node === undefined ? undefined : { node, device, from: Number(from), to: Number(to) }
  if (range && ![range.from, range.to].every(position => Number.isSafeInteger(position) && position >= 0))
    throw new InvalidParametersError('the parameters "from" and "to" must be those of an event\'s "printed.omitted"')
  yield* c.var.node.output(job, { signal: c.var.signal, range })
}

function parseSince(text: string): [node: string, time: number] {
  const [, node, time] = /^(.+):(\d+(?:\.\d+)?)$/.exec(text) ?? []
  if (node === undefined) throw new InvalidParametersError(`the parameter "since" must be NODE:MILLISECONDS, but is '${text.slice(0, 80)}'`)
  return [node, Number(time)]
}

/** Streams a job's events until the job ends. */
function sendEvents(c: RequestContext, reader: JobReader, job: string): Promise<Response> {
  const { signal } = c.var
  const from = Number(c.req.query('from') ?? 0)
  if (!Number.isSafeInteger(from) || from < 0) throw new InvalidParametersError('the parameter "from" must be an event index of 0 or more')
  const options = { from, live: c.req.query('live') !== 'false', signal, ...(c.req.query('times') === 'true' ? { times: true } : {}) }
  const since = c.req.queries('since')?.map(parseSince)
  const events = async function* (): AsyncGenerator<JobEvent> {
    for await (const event of reader.follow(job, { ...options, ...(since && { since: Object.fromEntries(since) }) })) {
      yield event
      // A run folder that was resumed has further events after a final state, and its reader ends by itself.
      if (reader === c.var.node && event.type === 'state' && isFinal(event.state)) return
    }
    // The client must not mistake the shutdown of this node for the end of the job.
    if (signal.aborted) throw closingError()
  }
  return sendLines(c, events())
}
