// `npm run fuzz -- [FORMAT …] [--runs N] [--seed N]` damages small valid datasets and opens them. Each must be read, or be refused with an
// input error of one line, within a limit on time and memory. Run N of a format depends only on its seed, so a failure can be repeated.
import { mkdir, mkdtemp, readdir, readFile, rm, stat, writeFile } from 'node:fs/promises'
import { tmpdir } from 'node:os'
import { join } from 'node:path'
import { parseArgs } from 'node:util'
import { isMainThread, parentPort, Worker } from 'node:worker_threads'
import * as fc from 'fast-check'
import { GradmeshError } from '../common/index.ts'
import { formats } from '../datasets/formats/index.ts'
import { openDataset } from '../datasets/index.ts'
import { seeds } from './fuzz/seeds.ts'

const TIMEOUT_MS = 20_000
const MAX_MEMORY_MB = 1024
const TOKENS = [
  '\0',
  '\xff\xff\xff\xff',
  '\xff\xff\xff\x7f',
  '\0\0\0\x80',
  '"',
  '\n',
  '\r',
  ',',
  ';',
  '[',
  '{',
  '}',
  '-',
  '1e999',
  '99999999999'
]

const mutation = fc.record({
  kind: fc.constantFrom('set', 'set', 'flip', 'flip', 'overwrite', 'insert', 'delete', 'repeat', 'truncate'),
  /** Headers and footers are the most interesting parts, so positions near both ends are likelier. */
  from: fc.constantFrom('start', 'end', 'anywhere', 'anywhere'),
  position: fc.nat(),
  byte: fc.nat(255),
  token: fc.constantFrom(...TOKENS)
})
const plan = fc.noBias(fc.record({ dataset: fc.nat(), file: fc.nat(), mutations: fc.array(mutation, { minLength: 1, maxLength: 3 }) }))

function mutate(bytes: Buffer, change: typeof mutation extends fc.Arbitrary<infer T> ? T : never): Buffer {
  const { kind, from, position, byte } = change
  const distance = position % Math.max(1, from === 'anywhere' ? bytes.length : Math.min(256, bytes.length))
  const at = from === 'end' ? Math.max(0, bytes.length - 1 - distance) : distance
  const splice = (removed: number, added: Uint8Array) => Buffer.concat([bytes.subarray(0, at), added, bytes.subarray(at + removed)])
  const token = Buffer.from(change.token, 'latin1')
  if (kind === 'set' || kind === 'flip') return splice(1, Uint8Array.of(kind === 'set' ? byte : bytes[at] ^ (1 << (byte % 8))))
  if (kind === 'overwrite' || kind === 'insert') return splice(kind === 'insert' ? 0 : token.length, token)
  if (kind === 'repeat') return splice(0, bytes.subarray(at, at + byte))
  return splice(kind === 'delete' ? 1 + (byte % 16) : bytes.length, new Uint8Array())
}

/** Opens a dataset and loads its first samples. It returns `read`, `refused`, or a description of the failure. */
async function attempt(uri: string): Promise<string> {
  try {
    const dataset = await openDataset(uri)
    try {
      await dataset.train.load(Uint32Array.from({ length: Math.min(32, dataset.train.count) }, (_, id) => id))
    } finally {
      await dataset.close?.()
    }
    return 'read'
  } catch (error) {
    const isInputError = error instanceof GradmeshError && error.exitCode === 2 && !error.message.includes('\n')
    return isInputError ? 'refused' : String((error as Error).stack ?? error)
  }
}

/** The attempts run in a thread, so that one that hangs or exhausts the memory can be stopped. */
let worker: Worker | undefined

async function attemptWithinLimits(uri: string): Promise<string> {
  const thread = worker ?? new Worker(new URL(import.meta.url), { resourceLimits: { maxOldGenerationSizeMb: MAX_MEMORY_MB } })
  const started = performance.now()
  const { promise, resolve } = Promise.withResolvers<string>()
  const monitor = setInterval(() => {
    if (performance.now() - started > TIMEOUT_MS) resolve(`it took more than ${TIMEOUT_MS} ms`)
    if (process.memoryUsage.rss() > MAX_MEMORY_MB * 2 ** 20) resolve(`it used more than ${MAX_MEMORY_MB} MB`)
  }, 50)
  const crashed = (error: Error) => resolve(`it crashed: ${error.stack}`)
  thread.once('message', resolve).once('error', crashed).postMessage(uri)
  const outcome = await promise
  clearInterval(monitor)
  worker = outcome === 'read' || outcome === 'refused' ? thread.off('error', crashed) : undefined
  if (!worker) await thread.terminate()
  return outcome
}

async function filesOf(path: string): Promise<string[]> {
  if ((await stat(path)).isFile()) return [path]
  const entries = await readdir(path, { recursive: true, withFileTypes: true })
  return entries.flatMap(entry => (entry.isFile() ? join(entry.parentPath, entry.name) : [])).sort()
}

/** Returns the number of failures. */
async function fuzz(format: string, folder: string, firstSeed: number, runs: number): Promise<number> {
  await mkdir(folder)
  const datasets = await seeds[format](folder)
  for (const path of datasets) {
    const outcome = await attemptWithinLimits(path)
    if (outcome !== 'read') throw new Error(`the valid dataset ${path} was not read: ${outcome}`)
  }
  const counts = { read: 0, refused: 0, failed: 0 }
  for (let seed = firstSeed; seed < firstSeed + runs; seed++) {
    const [{ dataset, file, mutations }] = await fc.sample(plan, { seed, numRuns: 1 })
    const path = datasets[dataset % datasets.length]
    const files = await filesOf(path)
    const target = files[file % files.length]
    const original: Buffer = await readFile(target)
    await writeFile(target, mutations.reduce(mutate, original))
    const outcome = await attemptWithinLimits(path)
    await writeFile(target, original)
    if (outcome === 'read' || outcome === 'refused') counts[outcome]++
    else {
      counts.failed++
      console.log(`FAILED: npm run fuzz -- ${format} --seed ${seed} --runs 1\n${outcome}\n`)
    }
  }
  console.log(`${format}: ${counts.read} read, ${counts.refused} refused, ${counts.failed} failed`)
  return counts.failed
}

async function main(): Promise<number> {
  const options = { runs: { type: 'string', default: '1000' }, seed: { type: 'string', default: '1' } } as const
  const { values, positionals } = parseArgs({ options, allowPositionals: true })
  const known = Object.keys(seeds)
  if (positionals.some(name => !known.includes(name)) || !/^\d+ \d+$/.test(`${values.runs} ${values.seed}`)) {
    console.error(`usage: npm run fuzz -- [FORMAT …] [--runs N] [--seed N]; FORMAT is one of ${known.join(', ')}`)
    return 2
  }
  const unseeded = formats.map(format => format.name).filter(name => !known.includes(name))
  if (positionals.length === 0 && unseeded.length > 0) console.log(`not fuzzed, because they have no seeds: ${unseeded.join(', ')}`)
  const folder = await mkdtemp(join(tmpdir(), 'gradmesh-fuzz-'))
  try {
    let failures = 0
    for (const name of positionals.length > 0 ? positionals : known) {
      failures += await fuzz(name, join(folder, name), Number(values.seed), Number(values.runs))
    }
    return failures > 0 ? 1 : 0
  } finally {
    await worker?.terminate()
    await rm(folder, { recursive: true, force: true })
  }
}

if (isMainThread) process.exitCode = await main()
else parentPort?.on('message', async uri => parentPort?.postMessage(await attempt(uri)))
