// `npm run bench -- inference-serve`: serves the MLP from one replica to 64 concurrent clients, with and without batching. Each client
// sends one sample at a time as a binary tensor. The clients run in a thread of their own, but share the machine with the server.
import { once } from 'node:events'
import { mkdtempSync, rmSync, writeFileSync } from 'node:fs'
import { connect } from 'node:net'
import { tmpdir } from 'node:os'
import { join } from 'node:path'
import { fileURLToPath } from 'node:url'
import { isMainThread, parentPort, Worker, workerData } from 'node:worker_threads'
import { count } from '../common/text/index.ts'

const CLIENTS = 64
const SHAPE = [1, 28, 28]
const WARM_UP_MS = 2500
const MEASURED_MS = 3500

interface Load {
  port: number
  /** One complete HTTP request. */
  request: Uint8Array
}

/** Returns the requests per second without and with batching, as a line to print. It takes about 16 seconds. */
export async function measureServing(): Promise<string> {
  const { buildModel, embed, exportModel, initialise, serveModel } = await import('../index.ts')
  const { parameterLayout } = await import('../models/index.ts')
  const folder = mkdtempSync(join(tmpdir(), 'gradmesh-bench-serve-'))
  const node = await embed({ trainers: 1, device: 'cpu' })
  try {
    const graph = buildModel('mlp', { shape: SHAPE, classes: 10 })
    const layout = parameterLayout(graph)
    const parameters = new Float32Array(layout.total)
    initialise(layout, 1, parameters)
    const path = join(folder, 'mlp.onnx')
    writeFileSync(path, exportModel(graph, layout, parameters))
    const rates: number[] = []
    for (const maxBatch of [1, undefined]) {
      // The second entry point uses the replica that the first one started.
      const server = await serveModel(node, rates.length === 0 ? path : 'mlp', { port: 0, maxBatch })
      try {
        const load: Load = { port: Number(new URL(server.url).port), request: await requestFor(server) }
        rates.push((await once(new Worker(new URL(import.meta.url), { workerData: load }), 'message'))[0])
      } finally {
        await server.close()
      }
    }
    const [single, batched] = rates as [number, number]
    const ratio = (batched / single).toFixed(2)
    return `serving mlp to ${CLIENTS} clients: ${count(batched)} requests/s, ${ratio} times the ${count(single)} without batching`
  } finally {
    await node.close()
    rmSync(folder, { recursive: true, force: true })
  }
}

async function requestFor({ url, token }: { url: string; token: string }): Promise<Buffer> {
  const authorization = `Bearer ${token}`
  const { inputs } = (await (await fetch(`${url}/v2/models/mlp`, { headers: { authorization } })).json()) as { inputs: object[] }
  const sample = Buffer.from(Float32Array.from({ length: 28 * 28 }, Math.random).buffer)
  const json = JSON.stringify({ inputs: [{ ...inputs[0], shape: [1, ...SHAPE], parameters: { binary_data_size: sample.length } }] })
  const head = [
    'POST /v2/models/mlp/infer HTTP/1.1',
    `Host: ${new URL(url).host}`,
    `Authorization: ${authorization}`,
    `Inference-Header-Content-Length: ${json.length}`,
    `Content-Length: ${json.length + sample.length}`
  ]
  return Buffer.concat([Buffer.from(`${head.join('\r\n')}\r\n\r\n${json}`), sample])
}

/** Returns the responses per second. It uses plain sockets, because an HTTP client would take as much CPU time as the server. */
async function generateLoad({ port, request }: Load): Promise<number> {
  const start = performance.now() + WARM_UP_MS
  const end = start + MEASURED_MS
  let answered = 0
  async function client(): Promise<void> {
    const socket = connect({ port, host: '127.0.0.1', noDelay: true }).setEncoding('latin1')
    socket.write(request)
    let response = ''
    for await (const chunk of socket) {
      response += chunk
      const body = response.indexOf('\r\n\r\n') + 4
      if (body < 4 || response.length < body + Number(/content-length: (\d+)/i.exec(response)?.[1])) continue
      if (!response.startsWith('HTTP/1.1 200') || !response.endsWith(']}]}')) throw new Error(`the server answered: ${response}`)
      response = ''
      const now = performance.now()
      if (now >= end) return
      if (now >= start) answered++
      socket.write(request)
    }
    throw new Error('the server closed a connection')
  }
  await Promise.all(Array.from({ length: CLIENTS }, client))
  return (1000 * answered) / MEASURED_MS
}

if (!isMainThread) parentPort!.postMessage(await generateLoad(workerData))
else if (process.argv[1] === fileURLToPath(import.meta.url)) console.log(await measureServing())
