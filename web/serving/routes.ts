import type { Hono } from 'hono'
import pLimit from 'p-limit'
import { InvalidParametersError, NotFoundError, OverloadedError } from '../../common/index.ts'
import type { ServedModel } from '../../inference/serving/index.ts'
import { version } from '../../jobs/version.ts'
import { type Env, type RequestContext, rawBody } from '../http.ts'
import { formatResponse, JSON_LENGTH_HEADER, parseBody, parseRequest, tensorMetadata } from './protocol.ts'

export const MAX_BODY_BYTES = 32 * 2 ** 20
/** Uploads are decoded in this process, so only a few are handled at a time. */
const CONCURRENT_UPLOADS = 16
const MAX_WAITING_UPLOAD_BYTES = 256 * 2 ** 20

/** The file extension for each content type of an upload. The content of an image or a sound decides how it is decoded. */
const EXTENSIONS: [RegExp, string][] = [
  [/^image\/png/, 'png'],
  [/^image\//, 'jpg'],
  [/^audio\/(x-)?flac/, 'flac'],
  [/^audio\//, 'wav'],
  [/^text\/csv/, 'csv'],
  [/^text\/tab-separated-values/, 'tsv'],
  [/^application\/(x-ndjson|jsonl)/, 'jsonl'],
  [/^application\/(vnd\.apache\.|x-)parquet/, 'parquet'],
  [/^application\/x-npy/, 'npy']
]

export type ServedByRoutes = Pick<ServedModel, 'name' | 'signature' | 'ready' | 'run'>

/** Adds the routes that need no token, because a load balancer or Kubernetes calls them. */
export function addHealthRoutes(app: Hono<Env>, model: ServedByRoutes): void {
  app.get('/v2/health/live', c => c.json({ live: true }))
  app.get('/v2/health/ready', c => c.json({ ready: model.ready }, model.ready ? 200 : 503))
}

export function addModelRoutes(app: Hono<Env>, model: ServedByRoutes): void {
  const { name, signature } = model
  app.get('/v2', c => c.json({ name: 'gradmesh', version, extensions: ['binary_tensor_data'] }))
  app.get('/v2/models', c => c.json({ models: [name] }))
  app.use('/v2/models/:name/*', async (c, next) => {
    const asked = c.req.param('name')
    if (asked !== name) throw new NotFoundError(`there is no model ${JSON.stringify(asked.slice(0, 100))}; this server has '${name}'`)
    await next()
  })
  const metadata = {
    name,
    platform: signature.pytorch === undefined ? 'onnx_onnxv1' : 'pytorch',
    inputs: signature.inputs.map(tensorMetadata),
    outputs: signature.outputs.map(tensorMetadata)
  }
  app.get('/v2/models/:name', c => c.json({ ...metadata, classes: signature.interpretation.classNames }))
  app.get('/v2/models/:name/ready', c => c.json({ name, ready: model.ready }, model.ready ? 200 : 503))
  app.post('/v2/models/:name/infer', async c => {
    const request = parseRequest(await rawBody(c, MAX_BODY_BYTES), c.req.header(JSON_LENGTH_HEADER), signature)
    const { json, binary } = formatResponse(name, request, await model.run(request.inputs))
    if (binary.length === 0) return c.body(json, 200, { 'content-type': 'application/json' })
    const head = Buffer.from(json)
    const headers = { 'content-type': 'application/octet-stream', [JSON_LENGTH_HEADER]: String(head.length) }
    return c.body(Buffer.concat([head, ...binary]), 200, headers)
  })
  const uploads = pLimit(CONCURRENT_UPLOADS)
  let waitingBytes = 0
  app.post('/v2/models/:name/predict', async c => {
    const { predictUpload } = await import('../../inference/serving/upload.ts')
    const files = await filesOf(c)
    const keep = c.req.queries('keep')
    const bytes = files.reduce((sum, { content }) => sum + content.length, 0)
    if (waitingBytes + bytes > MAX_WAITING_UPLOAD_BYTES) throw new OverloadedError('too many uploads are waiting; try again later')
    waitingBytes += bytes
    try {
      const results = []
      let samples = 0
      for (const { content, extension } of files) {
        const result = await uploads(() => predictUpload(model, content, extension, keep, samples))
        samples += result.predictions.length
        results.push(result)
      }
      const warnings = results.flatMap(result => result.warnings)
      return c.json({
        model_name: name,
        predictions: results.flatMap(result => result.predictions),
        ...(warnings.length > 0 && { warnings })
      })
    } finally {
      waitingBytes -= bytes
    }
  })
  app.all('*', c => {
    throw new NotFoundError(`this server has no ${c.req.method} ${c.req.path.slice(0, 200)}; docs/train/serving.md lists the routes`)
  })
}

/** Returns the files of an upload, which is a single file, a form with files, or JSON with the rows of a table. */
async function filesOf(c: RequestContext): Promise<{ content: Uint8Array; extension: string }[]> {
  const contentType = c.req.header('content-type') ?? ''
  const type = contentType.toLowerCase()
  const content = await rawBody(c, MAX_BODY_BYTES)
  if (content.length === 0) throw new InvalidParametersError('the request has no body; send an image, a sound file or the rows of a table')
  if (type.startsWith('multipart/form-data')) return await filesOfForm(content, contentType)
  if (/^application\/json\b/.test(type)) return [{ content: jsonLinesOf(parseBody(content)), extension: 'jsonl' }]
  const extension = EXTENSIONS.find(([pattern]) => pattern.test(type))?.[1]
  if (extension !== undefined) return [{ content, extension }]
  const known = 'image/jpeg, image/png, audio/wav, audio/flac, text/csv, application/json or multipart/form-data'
  throw new InvalidParametersError(`the content type '${type.slice(0, 100)}' is not supported; set Content-Type to ${known}`)
}

async function filesOfForm(body: Buffer, contentType: string): Promise<{ content: Uint8Array; extension: string }[]> {
  const form = await new Response(body, { headers: { 'content-type': contentType } }).formData().catch(cause => {
    throw new InvalidParametersError('the body is not valid multipart/form-data', { cause })
  })
  const read = async ([field, file]: [string, string | File]) => {
    const extension = typeof file === 'string' ? undefined : /\.(\w{1,16})$/.exec(file.name)?.[1]
    if (extension !== undefined) return { content: new Uint8Array(await (file as File).arrayBuffer()), extension }
    throw new InvalidParametersError(`the form's field '${field.slice(0, 100)}' is not a file with an extension, such as cat.jpg`)
  }
  return await Promise.all([...form].map(read))
}

function jsonLinesOf(body: unknown): Buffer {
  const rows = Array.isArray(body) ? body : (body as { rows?: unknown } | null)?.rows
  if (Array.isArray(rows) && rows.length > 0 && rows.every(row => row instanceof Object && !Array.isArray(row))) {
    checkSameKeys(rows)
    return Buffer.from(rows.map(row => `${JSON.stringify(row)}\n`).join(''))
  }
  throw new InvalidParametersError('send {"rows": [{"COLUMN": VALUE, …}, …]} with at least one row, or send tensors to the infer route')
}

/** A key that some rows lack is more often misspelled than a missing value, so missing values must be written as null. */
function checkSameKeys(rows: object[]): void {
  for (const key of new Set(rows.flatMap(row => Object.keys(row)))) {
    const lacking = rows.findIndex(row => !Object.hasOwn(row, key))
    if (lacking < 0) continue
    throw new InvalidParametersError(`row ${lacking + 1} has no ${JSON.stringify(key.slice(0, 100))}; write null for a missing value`)
  }
}
