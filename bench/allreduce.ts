/**
 * Measures an allreduce between processes of this machine, with the trainers' own code, next to OpenMPI and PyTorch's Gloo.
 *
 *   npm run bench -- allreduce [--ranks 2,4] [--sizes 4096,1048576] [--repeats 9] [--over shm,stream,plain,segments] [--peers mpi,gloo]
 *   npm run bench -- allreduce --delays 0,1,10
 *
 * Sizes are in bytes. A time is the median from the call on one rank until its sum is complete and its array is free again. GB/s is the bus
 * bandwidth, 2(p−1)/p · bytes / time. `--json` prints one object per row.
 *
 * `shm` is the shared-memory allreduce, `stream` the native TCP allreduce, `plain` the same without encryption, and `segments` the allreduce
 * over channels. `cipher` is the time to encrypt and decrypt one rank's bytes. `ucx-tcp` and `ucx-posix` run the path of RDMA over UCX's
 * software transports, and OpenMPI then uses the same ones. The CPU time is that of a rank for each GB that it sends and receives.
 *
 * `--delays` compares `stream` with `segments` between two network namespaces, for each one-way delay in milliseconds. It needs root.
 */
import { spawnSync } from 'node:child_process'
import { mkdtempSync, rmSync } from 'node:fs'
import { availableParallelism, cpus, tmpdir } from 'node:os'
import { join } from 'node:path'
import { parseArgs } from 'node:util'
import { CIPHER_KEY_BYTES, createCipher, MAX_TEXT_BYTES, sealedBytes } from '../native/index.ts'
import { type Host, withLink } from '../test/hosts/index.ts'
import { findPython } from '../test/interop/support/programs.ts'
import { startRanks, UCX_TRANSPORTS } from './allreduce-run.ts'

const { values } = parseArgs({
  options: {
    ranks: { type: 'string', default: '2,4' },
    sizes: { type: 'string' },
    delays: { type: 'string' },
    repeats: { type: 'string', default: '9' },
    over: { type: 'string', default: 'shm,stream,plain' },
    peers: { type: 'string', default: 'mpi,gloo' },
    json: { type: 'boolean', default: false }
  }
})
values.sizes ??= values.delays === undefined ? '4096,1048576,26214400,104857600' : '4096,1048576,8388608'

const numbers = (text: string) => text.split(',').map(Number)
/** The warm-up lets the compiler see the code. A delayed link is too slow for it, and only needs to open its congestion window. */
const WARM_ROUNDS = 30
const WARM_BYTES = 20e6
const MAX_WARM_BYTES = 500e6
const WARM_ROUNDS_WITH_DELAY = 4

interface Row {
  who: string
  ranks: number
  bytes: number
  milliseconds: number
  gigabytesPerSecond: number
  /** The p99 event-loop delay of the worst rank, in milliseconds. */
  delayP99?: number
  cpuSecondsPerGigabyte?: number
}

function row(who: string, ranks: number, bytes: number, milliseconds: number, delayP99?: number): Row {
  const gigabytesPerSecond = (2 * (ranks - 1) * bytes) / ranks / (milliseconds / 1000) / 1e9
  return { who, ranks, bytes, milliseconds, gigabytesPerSecond, ...(delayP99 === undefined ? {} : { delayP99 }) }
}

function median(samples: number[]): number {
  return samples.toSorted((a, b) => a - b)[samples.length >> 1]!
}

/** Measures the time to encrypt and decrypt the bytes that a rank sends and receives in an allreduce. */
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

async function own(ranks: number, over: string, hosts: Host[] = [], delayMs = 0): Promise<Row[]> {
  const group = await startRanks(ranks, over, hosts)
  const rows: Row[] = []
  for (const bytes of numbers(values.sizes!)) {
    const warmBytes = Math.min(MAX_WARM_BYTES, Math.max(WARM_BYTES, WARM_ROUNDS * bytes))
    const warm = delayMs > 0 ? WARM_ROUNDS_WITH_DELAY : Math.ceil(warmBytes / bytes)
    const results = await group.measure(bytes, Number(values.repeats), warm)
    // On a delayed link the ranks run out of phase, so that one waits for less than the delay and the other for more.
    const timed = delayMs > 0 ? results : results.slice(0, 1)
    const times = results[0]!.times.map((_, round) => timed.reduce((sum, result) => sum + result.times[round]!, 0) / timed.length)
    const cpuSeconds = results.reduce((sum, result) => sum + result.cpuMs, 0) / 1000
    const cpuSecondsPerGigabyte = cpuSeconds / ((2 * (ranks - 1) * bytes) / 1e9)
    rows.push({ ...row(over, ranks, bytes, median(times), Math.max(...results.map(result => result.delay))), cpuSecondsPerGigabyte })
  }
  await group.stop()
  return rows
}

/** Prints the times of the native TCP allreduce and of the allreduce over channels, on a link with the given delay. */
async function compareOnLink(delayMs: number, scratch: string): Promise<void> {
  await withLink({ hosts: 2, delayMs }, scratch, async hosts => {
    const native = await own(2, 'stream', hosts, delayMs)
    const channels = await own(2, 'segments', hosts, delayMs)
    for (const [i, { bytes, milliseconds: nativeMs }] of native.entries()) {
      const channelsMs = channels[i]!.milliseconds
      const times = `native ${nativeMs.toFixed(2).padStart(8)} ms  channels ${channelsMs.toFixed(2).padStart(8)} ms`
      const saved = `native saves ${(100 * (1 - nativeMs / channelsMs)).toFixed()} %`
      const line = `delay ${`${delayMs}`.padStart(3)} ms  ${`${bytes}`.padStart(10)} B  ${times}  ${saved}`
      console.log(values.json ? JSON.stringify({ delayMs, bytes, nativeMs, channelsMs }) : line)
    }
  })
}

/** Compiles and runs the OpenMPI benchmark. */
function mpi(ranks: number, scratch: string): Row[] | string {
  const program = join(scratch, 'mpi')
  if (spawnSync('mpicc', ['-O2', join(import.meta.dirname, 'allreduce-mpi.c'), '-o', program]).status !== 0) {
    return 'OpenMPI is not installed: apt-get install openmpi-bin libopenmpi-dev'
  }
  const rows: Row[] = []
  const variants: Record<string, NodeJS.ProcessEnv> = {
    'openmpi sm': { OMPI_MCA_pml: 'ob1', OMPI_MCA_btl: 'self,vader' },
    'openmpi tcp': { OMPI_MCA_pml: 'ob1', OMPI_MCA_btl: 'self,tcp', OMPI_MCA_btl_tcp_if_include: 'lo' }
  }
  const overUcx = { OMPI_MCA_pml: 'ucx', OMPI_MCA_pml_ucx_tls: 'any', OMPI_MCA_pml_ucx_devices: 'any' }
  for (const over of values.over!.split(','))
    if (over in UCX_TRANSPORTS) variants[`openmpi ${over}`] = { ...overUcx, ...UCX_TRANSPORTS[over] }
  for (const [name, settings] of Object.entries(variants)) {
    const { status, stdout, stderr } = spawnSync(
      'mpirun',
      ['--allow-run-as-root', '--oversubscribe', '-np', `${ranks}`, program, values.repeats!, ...values.sizes!.split(',')],
      { encoding: 'utf8', env: { ...process.env, ...settings, OMPI_MCA_mpi_yield_when_idle: ranks > availableParallelism() ? '1' : '0' } }
    )
    if (status !== 0) return `OpenMPI does not run: ${stderr.trim().split('\n')[0]}`
    rows.push(...parse(name, ranks, stdout))
  }
  return rows
}

function gloo(ranks: number): Row[] | string {
  const torch = findPython('torch')
  if (torch.skip) return torch.skip
  const { status, stdout, stderr } = spawnSync(
    torch.path,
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
        const seconds = r.cpuSecondsPerGigabyte
        const cpu = seconds === undefined ? '' : `  CPU ${seconds.toFixed(2)} s/GB, ${(8 / seconds).toFixed(0)} Gbit/s per core`
        console.log(
          `p=${r.ranks}  ${`${r.bytes}`.padStart(10)} B  ${r.who.padEnd(17)} ${r.milliseconds.toFixed(3).padStart(10)} ms  ${r.gigabytesPerSecond.toFixed(2).padStart(6)} GB/s${cpu}${delay}`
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
    if (values.delays !== undefined) for (const delayMs of numbers(values.delays)) await compareOnLink(delayMs, scratch)
    else
      for (const ranks of numbers(values.ranks!)) {
        for (const over of values.over!.split(',')) show(await own(ranks, over))
        if (values.over!.includes('plain')) show(cipher(ranks))
        if (values.peers!.includes('mpi')) show(mpi(ranks, scratch))
        if (values.peers!.includes('gloo')) show(gloo(ranks))
      }
  } finally {
    rmSync(scratch, { recursive: true, force: true })
  }
  process.exit()
}

await main()
