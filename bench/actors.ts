// Measures actor calls within a process, between two processes, and over the mesh next to a raw libp2p echo. It also measures cold
// activation, failover after a kill, and the memory of idle soft actors. The part `hosts` compares calls between two hosts with Ray's,
// and `compute` compares a map that computes with one core and with Ray. The part `python` compares actors in Python with Ray.
// npm run bench -- actors [CALLS] [--sleepers N] [--rounds N] [--inputs N] [--parts hosts,compute,python,calls,memory,kills,cold] [--ray PYTHON]
import { type ChildProcess, fork } from 'node:child_process'
import { mkdtemp, rm, writeFile } from 'node:fs/promises'
import { tmpdir } from 'node:os'
import { join } from 'node:path'
import { parseArgs } from 'node:util'
import { setFlagsFromString } from 'node:v8'
import { runInNewContext } from 'node:vm'
import { multiaddr } from '@multiformats/multiaddr'
import type { Handle, Runtime } from '../actors/index.ts'
import type { Mesh } from '../mesh/index.ts'
import { startNode } from '../node/index.ts'
import { callsBesideRay, computeBesideRay, pythonBesideRay } from './actors/beside-ray.ts'
import { Apart, Echo, Kept, RAW, rawNode, Sleeper, startBenchNode } from './actors-run.ts'

const BYTES = 100
const IN_FLIGHT = 64
const program = new URL('./actors-run.ts', import.meta.url)

setFlagsFromString('--expose-gc')
const collect = runInNewContext('gc') as () => void

function quantile(times: number[], share: number): number {
  return times.toSorted((a, b) => a - b)[Math.floor(share * (times.length - 1))]!
}

function milliseconds(name: string, times: number[]): void {
  const [median, p99, longest] = [0.5, 0.99, 1].map(share => quantile(times, share).toFixed(0))
  console.log(`${name}: median ${median} ms, p99 ${p99} ms, longest ${longest} ms of ${times.length}`)
}

/** Prints the median and p99 latency with one call in flight, then the calls per second with 64 in flight. Returns that rate. */
async function measure(name: string, call: () => Promise<unknown>, count: number): Promise<number> {
  for (let i = 0; i < count / 10; i++) await call()
  const times: number[] = []
  for (let i = 0; i < count; i++) {
    const started = performance.now()
    await call()
    times.push(performance.now() - started)
  }
  let left = count * 4
  const started = performance.now()
  const caller = async () => {
    while (left-- > 0) await call()
  }
  await Promise.all(Array.from({ length: IN_FLIGHT }, caller))
  const rate = (count * 4) / ((performance.now() - started) / 1000)
  const [median, p99] = [0.5, 0.99].map(share => (quantile(times, share) * 1000).toFixed(1))
  console.log(`${name}: median ${median} µs, p99 ${p99} µs; ${rate.toFixed(0)} calls/s with ${IN_FLIGHT} in flight`)
  return rate
}

/** Starts the second process and returns its first message. */
async function start(...args: string[]): Promise<{ child: ChildProcess; said: string }> {
  const child = fork(program, args)
  return { child, said: await new Promise<string>(resolve => child.once('message', text => resolve(String(text)))) }
}

/** Measures a raw echo of 100 bytes on one stream. */
async function echo(count: number): Promise<number> {
  const { child, said } = await start('--echo')
  const host = await rawNode([])
  const stream = await host.dialProtocol(multiaddr(said), RAW)
  const message = new Uint8Array(BYTES)
  const waiting: (() => void)[] = []
  let received = 0
  stream.addEventListener('message', ({ data }) => {
    for (received += data.byteLength; received >= BYTES; received -= BYTES) waiting.shift()!()
  })
  const rate = await measure(
    'raw libp2p echo, 100 bytes',
    () =>
      new Promise<void>(resolve => {
        waiting.push(resolve)
        stream.send(message)
      }),
    count
  )
  await host.stop()
  child.kill()
  return rate
}

/** Waits until actors can be placed on a node that has just started. */
async function known(mesh: Mesh, peer: string): Promise<void> {
  while (!mesh.alive().includes(peer) || mesh.capabilities(peer)?.actors === undefined)
    await new Promise(resolve => setTimeout(resolve, 20))
}

async function calls(mesh: Mesh, runtime: Runtime, peer: string, count: number): Promise<void> {
  const keyOn = (owner: string) => {
    for (let i = 0; ; i++) if (runtime.owner('echo', `k${i}`) === owner) return `k${i}`
  }
  const bytes = new Uint8Array(BYTES)
  const [here, there] = [mesh.peer, peer].map(owner => runtime.at(Echo, keyOn(owner))) as [Handle<any>, Handle<any>]
  await measure('local, a number', () => here.call('add', 1), count * 10)
  await measure('local, 100 bytes', () => here.call('echo', bytes), count * 4)
  runtime.spawn(Apart, 'x', null)
  const apart = runtime.at(Apart, 'x', { node: mesh.peer })
  await measure('between processes of a host, a number', () => apart.call('add', 1), count)
  await runtime.stop(Apart, 'x')
  const raw = await echo(count)
  const over = await measure('over the mesh, 100 bytes', () => there.call('echo', bytes), count)
  console.log(`over the mesh: ${((100 * over) / raw).toFixed(0)} % of the raw echo's rate`)
}

/** Measures how long callers wait when the node of a fenced actor is killed. */
async function killed(folder: string, mesh: Mesh, runtime: Runtime, rounds: number): Promise<void> {
  const times: number[] = []
  const nodes = new Map<string, { child: ChildProcess; folder: string }>()
  const add = async (name: string) => {
    const { child, said } = await start('--serve', name, mesh.invite())
    nodes.set(said, { child, folder: name })
    await known(mesh, said)
  }
  for (const i of [1, 2, 3]) await add(join(folder, `k${i}`))
  for (let i = 0; times.length < rounds; i++) {
    const actor = runtime.at(Kept, `r${i}`)
    const owner = nodes.get(runtime.owner('kept', `r${i}`))
    if (owner === undefined) continue
    await actor.call('add')
    owner.child.kill('SIGKILL')
    const started = performance.now()
    await actor.call('add', null, { deadline: 30_000, idempotent: true })
    times.push(performance.now() - started)
    await add(owner.folder)
  }
  milliseconds('failover after kill -9, as seen by a caller', times)
  for (const { child } of nodes.values()) child.kill('SIGKILL')
}

/** Measures the first call to a deployed actor, which includes starting the process for its code. */
async function cold(folder: string, rounds: number): Promise<void> {
  const node = await startNode({ stateDir: join(folder, 'cold'), gpus: 0, cpus: 1, listen: ['/ip4/127.0.0.1/tcp/0'], mdns: false })
  const times: number[] = []
  for (let i = 0; i < rounds; i++) {
    const source = join(folder, `cold${i}.ts`)
    await writeFile(source, `import { actor } from 'gradmesh'\nexport const Cold = actor('cold-${i}', { calls: { hello: () => ${i} } })\n`)
    await node.deploy(source)
    const started = performance.now()
    await node.at({ name: `cold-${i}` }, 'x').call('hello', null, { deadline: 60_000 })
    times.push(performance.now() - started)
  }
  milliseconds('cold activation of a deployed bundle', times)
  await node.close()
}

async function memory(mesh: Mesh, runtime: Runtime, sleepers: number): Promise<void> {
  const used = () => {
    for (let i = 0; i < 4; i++) collect()
    return process.memoryUsage().heapUsed
  }
  const touch = (i: number) => runtime.at(Sleeper, `s${i}`, { node: mesh.peer }).call('add')
  // Warm up, so that one-time compilation and allocation are not measured.
  for (let i = -100; i < 0; i++) await touch(i)
  for (let i = -100; i < 0; i++) await runtime.deactivate(Sleeper, `s${i}`)
  const before = used()
  const started = performance.now()
  const batch = Math.min(1000, sleepers)
  let awake = 0
  for (let first = 0; first < sleepers; first += batch) {
    for (let i = first; i < first + batch; i++) await touch(i)
    if (first === 0) awake = (used() - before) / batch
    for (let i = first; i < first + batch; i++) await runtime.deactivate(Sleeper, `s${i}`)
  }
  const seconds = ((performance.now() - started) / 1000).toFixed(1)
  const each = (used() - before) / sleepers
  console.log(
    `${sleepers} soft actors, activated and passivated in ${seconds} s: ${each.toFixed(0)} bytes each when passivated, ${awake.toFixed(0)} when active`
  )
}

const { values, positionals } = parseArgs({
  allowPositionals: true,
  options: {
    sleepers: { type: 'string', default: '100000' },
    rounds: { type: 'string', default: '10' },
    inputs: { type: 'string', default: '300' },
    ray: { type: 'string' },
    parts: { type: 'string', default: 'hosts,compute,python,calls,memory,kills,cold' }
  }
})
const wanted = (part: string) => values.parts.split(',').includes(part)
if (wanted('hosts')) await callsBesideRay(values.ray)
if (wanted('compute')) await computeBesideRay(values.ray, Number(values.inputs))
if (wanted('python')) await pythonBesideRay(values.ray)
const folder = await mkdtemp(join(tmpdir(), 'gradmesh-bench-'))
try {
  const { mesh, runtime } = await startBenchNode(join(folder, 'a'), '')
  if (wanted('calls')) {
    const { child, said: peer } = await start('--serve', join(folder, 'b'), mesh.invite())
    await known(mesh, peer)
    await calls(mesh, runtime, peer, Number(positionals[0] ?? 2000))
    child.kill('SIGKILL')
  }
  if (wanted('memory')) await memory(mesh, runtime, Number(values.sleepers))
  if (wanted('kills')) await killed(folder, mesh, runtime, Number(values.rounds))
  await runtime.close()
  await mesh.stop()
  if (wanted('cold')) await cold(folder, Number(values.rounds))
} finally {
  await rm(folder, { recursive: true, force: true, maxRetries: 5 })
}
process.exit(0)
