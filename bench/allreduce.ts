/**
 * Time of an allreduce between processes of this machine: the trainers' own strategy, driver and channels, beside OpenMPI's MPI_Allreduce over
 * shared memory and TCP, and Gloo through PyTorch, in the same run.
 *
 *   npm run bench -- allreduce [--ranks 2,4] [--sizes 4096,1048576,26214400,104857600] [--repeats 9] [--over shm,stream,plain,segments] [--peers mpi,gloo] [--json]
 *
 * Sizes are bytes of float32. A time is that from the call on rank 0 to the moment when its sum is whole and its array free again, the median of the
 * repeats. GB/s is bus bandwidth: 2(p−1)/p · bytes / time, GB are 10⁹ bytes. `shm` sums in memory that the ranks share, `stream` is encrypted, `plain` is
 * the same with copies in the cipher's place, which only a benchmark can have; `segments` is encrypted and goes over the channels, as it does where there are no lanes for sums;
 * `cipher` is what encrypting and decrypting a rank's bytes takes alone.
 */
import { type ChildProcess, fork, spawnSync } from 'node:child_process'
import { mkdtempSync, rmSync } from 'node:fs'
import { availableParallelism, cpus, tmpdir } from 'node:os'
import { join } from 'node:path'
import { monitorEventLoopDelay } from 'node:perf_hooks'
import { parseArgs } from 'node:util'
import { joinNativeAllreduce } from '../actors/training/collectives/native/allreduce.ts'
import { strategyNamed } from '../actors/training/strategies/index.ts'
import { StrategyExecutor } from '../actors/training/trainer/loops/strategy-executor.ts'
import { createRng, silentLogger, systemClock } from '../common/index.ts'
import { availableTransports, createBulkEndpoint, type FabricChoice } from '../mesh/bulk/index.ts'
import { CIPHER_KEY_BYTES, createArena, createCipher, MAX_TEXT_BYTES, sealedBytes } from '../native/index.ts'
import { createTestHost } from '../test/mesh/bulk/hosts.ts'
import { pythonWithTorch } from '../test/models/pytorch/python.ts'

const { values } = parseArgs({
  options: {
    ranks: { type: 'string', default: '2,4' },
    sizes: { type: 'string', default: '4096,1048576,26214400,104857600' },
    repeats: { type: 'string', default: '9' },
    over: { type: 'string', default: 'shm,stream,plain' },
    peers: { type: 'string', default: 'mpi,gloo' },
    json: { type: 'boolean', default: false },
    rank: { type: 'string' }
  }
})

const numbers = (text: string) => text.split(',').map(Number)
/** Before times are taken: at least so many rounds, and so many bytes, for the compiler to see the code. */
const WARM_ROUNDS = 30
const WARM_BYTES = 200e6

interface Row {
  who: string
  ranks: number
  bytes: number
  milliseconds: number
  gigabytesPerSecond: number
  /** Event-loop delay at p99 on the worst rank, ms. */
  delayP99?: number
}

function row(who: string, ranks: number, bytes: number, milliseconds: number, delayP99?: number): Row {
  const gigabytesPerSecond = (2 * (ranks - 1) * bytes) / ranks / (milliseconds / 1000) / 1e9
  return { who, ranks, bytes, milliseconds, gigabytesPerSecond, ...(delayP99 === undefined ? {} : { delayP99 }) }
}

function median(samples: number[]): number {
  return samples.toSorted((a, b) => a - b)[samples.length >> 1]!
}

type Order =
  | { peers: { peer: string; endpoints: string[] }[]; over: string }
  | { bytes: number; rounds: number; warm: number; generation: number }

/** Time of sealing and opening what a rank sends and receives in an allreduce. */
function cipher(ranks: number): Row[] {
  const [sender, receiver] = [createCipher(new Uint8Array(CIPHER_KEY_BYTES)), createCipher(new Uint8Array(CIPHER_KEY_BYTES))]
  const text = new Uint8Array(4 * MAX_TEXT_BYTES)
  const sealed = new Uint8Array(sealedBytes(text.length))
  const opened = new Uint8Array(text.length)
  return numbers(values.sizes!).map(bytes => {
    const times = Array.from({ length: Number(values.repeats) }, () => {
      const begun = performance.now()
      for (let left = (2 * (ranks - 1) * bytes) / ranks; left > 0; left -= text.length) {
        const end = sender.seal(text.subarray(0, left), sealed, 0)
        receiver.open(sealed, 0, end, opened, 0)
      }
      return performance.now() - begun
    })
    return row('cipher', ranks, bytes, median(times))
  })
}

/** One rank, told by the parent what to do. */
async function serve(): Promise<void> {
  const host = await createTestHost()
  const over = values.over!
  const kind = ['plain', 'segments'].includes(over) ? 'stream' : over
  const endpoint = createBulkEndpoint(host, {
    ways: kind === 'stream' ? [] : await availableTransports([over as FabricChoice])
  })
  endpoint.allow(() => true)
  const self = host.peerId.toString()
  let members: string[] = []
  process.on('disconnect', () => process.exit(0))
  process.on('message', async (order: Order) => {
    if ('peers' in order) {
      members = order.peers.map(p => p.peer)
      await Promise.all(order.peers.filter(p => p.peer !== self).map(p => endpoint.connect(p.peer, p.endpoints)))
      const settled = () =>
        members.every(m => m === self || (endpoint.channel(m)?.kind === kind && endpoint.channel(m)?.encryption !== 'libp2p'))
      while (!settled()) await new Promise(resolve => setTimeout(resolve, 5))
      process.send?.({})
    } else process.send?.(await rounds(order))
  })
  process.send?.({ peer: self, endpoints: endpoint.endpoints() })

  /** Sums an array `warm + rounds` times; the times of the last ones, ms. */
  async function rounds(order: Extract<Order, { bytes: number }>): Promise<{ times: number[]; delay: number }> {
    const strategy = strategyNamed('allreduce')
    const state = strategy.create({})
    const size = order.bytes / 4
    const floats = (length: number) => new Float32Array(new SharedArrayBuffer(length * 4))
    const gradients = createArena(order.bytes).floats(0, size)
    const group = { size, tail: 0, optimizer: 0, members: members.map(trainer => ({ trainer, node: '' })), rank: members.indexOf(self) }
    const sums = await joinNativeAllreduce({
      ...{ ...group, generation: order.generation, array: gradients, allowed: over === 'shm', plain: over === 'plain' },
      ...{ clock: systemClock, logger: silentLogger, signal: new AbortController().signal },
      channel: trainer => endpoint.channel(trainer),
      lanes: trainer => endpoint.lanes(trainer),
      partners: shared => (over === 'segments' ? undefined : strategy.partners!(state, { ...group, ...shared })),
      fault(_, error) {
        throw error
      }
    })
    if (over === 'shm' && sums.group.shared?.length !== members.length) throw new Error('these ranks share no memory')
    if (['stream', 'plain'].includes(over) && !sums.group.lanes) throw new Error('these ranks have no lanes for sums')
    const sizes = strategy.arenas(state, { ...group, ...sums.group })
    const arenas = {
      gradients: gradients.fill(1),
      parameters: floats(0),
      optimizer: floats(0),
      state: floats(0),
      outgoing: floats(0),
      landing: floats(sizes.landing)
    }
    const times: number[] = []
    const delay = monitorEventLoopDelay({ resolution: 1 })
    return new Promise((resolve, reject) => {
      let begun = 0
      let round = 0
      const driver = new StrategyExecutor(strategy, state, {
        clock: systemClock,
        random: createRng(1),
        logger: silentLogger,
        arenas,
        channel: trainer => endpoint.channel(trainer),
        compute(generation, step) {
          if (round === order.warm) delay.enable()
          if (round > order.warm) times.push(performance.now() - begun)
          if (round++ === order.warm + order.rounds) {
            delay.disable()
            sums.close()
            resolve({ times, delay: delay.percentile(99) / 1e6 })
            return
          }
          setImmediate(() => {
            begun = performance.now()
            driver.event({ type: 'gradients', generation, step, samples: 1, rate: 1 })
          })
        },
        sum: sums.sum,
        allreduce: sums.allreduce,
        apply() {},
        message() {},
        report() {},
        fault: (_trainer, error) => reject(error)
      })
      driver.start({ job: 'bench', generation: order.generation, self, ...group, ...sums.group }, 0)
    })
  }
}

function ask(child: ChildProcess, order: Order): Promise<any> {
  return new Promise((resolve, reject) => {
    child.once('message', resolve)
    child.once('exit', code => reject(new Error(`a rank ended with ${code}`)))
    child.send(order)
  })
}

async function own(ranks: number, over: string): Promise<Row[]> {
  const children = Array.from({ length: ranks }, () => fork(import.meta.filename, ['--rank', '0', '--over', over]))
  const peers = await Promise.all(
    children.map(child => new Promise<{ peer: string; endpoints: string[] }>(resolve => child.once('message', resolve)))
  )
  peers.sort((a, b) => (a.peer < b.peer ? -1 : 1))
  await Promise.all(children.map(child => ask(child, { peers, over })))
  const rows: Row[] = []
  for (const [i, bytes] of numbers(values.sizes!).entries()) {
    const warm = Math.max(WARM_ROUNDS, Math.ceil(WARM_BYTES / bytes / 10))
    const order = { bytes, rounds: Number(values.repeats), warm, generation: i + 1 }
    const results: { times: number[]; delay: number }[] = await Promise.all(children.map(child => ask(child, order)))
    rows.push(row(over, ranks, bytes, median(results[0]!.times), Math.max(...results.map(result => result.delay))))
  }
  for (const child of children) child.disconnect()
  return rows
}

/** OpenMPI, by a program that is compiled here. */
function mpi(ranks: number, scratch: string): Row[] | string {
  const program = join(scratch, 'mpi')
  if (spawnSync('mpicc', ['-O2', join(import.meta.dirname, 'allreduce-mpi.c'), '-o', program]).status !== 0) {
    return 'OpenMPI is not here: apt-get install openmpi-bin libopenmpi-dev'
  }
  const rows: Row[] = []
  for (const [name, transports] of [
    ['openmpi sm', 'self,vader'],
    ['openmpi tcp', 'self,tcp']
  ] as const) {
    const { status, stdout, stderr } = spawnSync(
      'mpirun',
      [
        '--allow-run-as-root',
        '--oversubscribe',
        '-np',
        `${ranks}`,
        '--mca',
        'pml',
        'ob1',
        '--mca',
        'btl',
        transports,
        program,
        values.repeats!,
        ...values.sizes!.split(',')
      ],
      { encoding: 'utf8', env: { ...process.env, OMPI_MCA_mpi_yield_when_idle: ranks > availableParallelism() ? '1' : '0' } }
    )
    if (status !== 0) return `OpenMPI does not run: ${stderr.trim().split('\n')[0]}`
    rows.push(...parse(name, ranks, stdout))
  }
  return rows
}

async function gloo(ranks: number): Promise<Row[] | string> {
  const torch = await pythonWithTorch()
  if ('reason' in torch) return torch.reason
  const { status, stdout, stderr } = spawnSync(
    torch.python,
    [join(import.meta.dirname, 'allreduce-gloo.py'), `${ranks}`, values.repeats!, ...values.sizes!.split(',')],
    { encoding: 'utf8' }
  )
  if (status !== 0) return `Gloo does not run: ${stderr.trim().split('\n').at(-1)}`
  return parse('gloo tcp', ranks, stdout)
}

/** Reads the result lines of another program. Libraries print to the same stream, sometimes in the middle of a line. */
function parse(who: string, ranks: number, text: string): Row[] {
  const rows = Array.from(text.matchAll(/result (\d+) (\d+\.\d+)/g), ([, bytes, ms]) => row(who, ranks, Number(bytes), Number(ms)))
  const expected = numbers(values.sizes!).length
  if (rows.length !== expected) throw new Error(`${who} printed ${rows.length} results instead of ${expected}:\n${text}`)
  return rows
}

function show(rows: Row[] | string): void {
  if (typeof rows === 'string') console.log(rows)
  else {
    for (const r of rows) {
      if (values.json) console.log(JSON.stringify(r))
      else {
        const delay = r.delayP99 === undefined ? '' : `  loop delay p99 ${r.delayP99.toFixed(1)} ms`
        console.log(
          `p=${r.ranks}  ${`${r.bytes}`.padStart(10)} B  ${r.who.padEnd(12)} ${r.milliseconds.toFixed(3).padStart(10)} ms  ${r.gigabytesPerSecond.toFixed(2).padStart(6)} GB/s${delay}`
        )
      }
    }
  }
}

async function main(): Promise<void> {
  if (!values.json)
    console.log(`${cpus()[0]?.model}, ${availableParallelism()} cores, Node ${process.version}, median of ${values.repeats}`)
  const scratch = mkdtempSync(join(tmpdir(), 'gradmesh-bench-'))
  try {
    for (const ranks of numbers(values.ranks!)) {
      for (const over of values.over!.split(',')) show(await own(ranks, over))
      if (values.over!.includes('plain')) show(cipher(ranks))
      if (values.peers!.includes('mpi')) show(mpi(ranks, scratch))
      if (values.peers!.includes('gloo')) show(await gloo(ranks))
    }
  } finally {
    rmSync(scratch, { recursive: true, force: true })
  }
  process.exit()
}

await (values.rank === undefined ? main() : serve())
