// Runs ONNX Runtime's real CUDA provider on stand-ins for the CUDA libraries, NCCL and nvidia-smi:
//
//   t.test('a job fits into 24 GiB', { skip }, async t => {
//     const gpus = new StandInGpus(t.testdir(), { count: 4, gib: 24 })
//     await gpus.mesh('train', '--embedded', '--model', 'gpt-nano', '--data', 'fables', '--steps', '5', '--where', 'device=gpu')
//     for (const { peakBytes } of gpus.counts()) t.ok(peakBytes < 2 ** 30)
//   })
//
// Kernels do nothing, so the results of a model mean nothing. The placement of operators, the calls, the copies and the device memory are
// those of a real run, without CUDA's context and cuDNN's workspaces. NCCL's collectives do add their data.
import { execFile } from 'node:child_process'
import { randomBytes } from 'node:crypto'
import { mkdirSync, readdirSync, readFileSync, writeFileSync } from 'node:fs'
import { delimiter, join } from 'node:path'
import { fileURLToPath } from 'node:url'
import { buildStandIn } from './stand-in/build.ts'

const LAUNCHER = fileURLToPath(new URL('../../cli/launcher.mjs', import.meta.url))
const prefix = process.env['GRADMESH_CUDA']

/** The value for tap's `skip` option: false if the stand-in is installed, and otherwise the reason. */
export const skip: string | false = prefix ? false : 'set GRADMESH_CUDA to a folder with the package onnxruntime-gpu; see CONTRIBUTING.md'

/** The calls after which the host has waited for the device. */
const SYNCHRONIZATIONS = /^(cuda(Stream|Device|Event)Synchronize|cuStreamSynchronize|cudaMemcpy|finishedPolls)$/
/** The calls that start work on the device, other than copies. NCCL starts one kernel for a group of collectives. */
const LAUNCHES =
  /^(cudaLaunch.*Kernel|cublas.*([gG]em[mv]|geam|Matmul$)|cudnn(BackendExecute|.*(Forward|Backward)\w*$|(Reduce|Add|Op|Transform)Tensor$)|ncclGroupEnd)/

const TOTALS = [
  'bytesToDevice',
  'bytesFromDevice',
  'bytesOnDevice',
  'collectiveBytes',
  'liveBytes',
  'peakBytes',
  'pinnedBytes',
  'cudnnPlans'
] as const

/**
 * What one process has done with its device. `bytesOnDevice` were copied within the device, and `collectiveBytes` were passed to NCCL.
 * `liveBytes` are allocated now, and `peakBytes` at most. `pinnedBytes` of the host's memory are registered with the driver.
 */
export interface Counts extends Record<(typeof TOTALS)[number], number> {
  pid: number
  /** The device's index in nvidia-smi. */
  device: number
  synchronizations: number
  launches: number
  /** The number of calls of each function that was called. */
  calls: Record<string, number>
}

/** Describes the GPUs of a machine. */
export interface StandInOptions {
  /** @default 1 */
  count?: number
  /** The memory of each device, or one size for all. @default 80 */
  gib?: number | number[]
  /** Whether to carry out copies of more than 4 KiB, which makes device memory take real memory. @default false */
  copyAll?: boolean
  /** A fault of NCCL. It `refuses` or `hangs` when a group is formed, or its sums are `wrong`. */
  nccl?: 'absent' | 'refuses' | 'hangs' | 'wrong'
}

/** The GPUs of one machine. They exist only in child processes that get {@link env}. */
export class StandInGpus {
  /** The variables to add to a process's environment. */
  readonly env: Record<string, string>
  readonly uuids: string[]
  readonly #folder: string

  /** @param folder - a folder in which this creates one of its own */
  constructor(folder: string, { count = 1, gib = 80, copyAll = false, nccl }: StandInOptions = {}) {
    if (!prefix) throw new Error(`this test must skip itself: ${skip}`)
    const libraries = buildStandIn(prefix)
    const machine = randomBytes(4).toString('hex')
    const sizes = Array.from({ length: count }, (_, i) => Math.round((Array.isArray(gib) ? gib[i] : gib) * 2 ** 30))
    this.uuids = sizes.map((_, i) => `GPU-${machine}-0000-0000-0000-${i.toString(16).padStart(12, '0')}`)
    this.#folder = join(folder, `gpus-${machine}`)
    mkdirSync(this.#folder, { recursive: true })
    writeFileSync(join(this.#folder, 'nvidia-smi'), nvidiaSmi(this.uuids, sizes), { mode: 0o755 })
    this.env = {
      PATH: [this.#folder, process.env['PATH']].join(delimiter),
      LD_LIBRARY_PATH: [libraries, ...(nccl === 'absent' ? [] : [join(libraries, 'nccl')])].join(delimiter),
      STAND_IN_FOLDER: this.#folder,
      STAND_IN_MACHINE: machine,
      STAND_IN_BYTES: sizes.join(),
      STAND_IN_NCCL: nccl ?? '',
      ...(copyAll ? { STAND_IN_COPY_ALL: '1' } : {})
    }
  }

  /** Returns the counts of every process that has allocated device memory, including the probes with which a node tests its GPUs. */
  counts(): Counts[] {
    const pids = readdirSync(this.#folder).flatMap(name => /^(\d+)\.counts$/.exec(name)?.[1] ?? [])
    return pids.map(pid => readCounts(this.#folder, Number(pid))).filter(({ peakBytes }) => peakBytes > 0)
  }

  /** Runs the `mesh` command to its end, with a working folder and a state folder of its own. */
  mesh(...args: string[]): Promise<Ended> {
    return this.#node([LAUNCHER, ...args], { XDG_STATE_HOME: join(this.#folder, 'state'), NO_COLOR: '1' })
  }

  /**
   * Calls a function that a module exports, in a new process that sees one device. The argument and the result travel as JSON.
   *
   * @throws Error with the process's output if it fails
   */
  async call<Result>(module: URL, name: string, argument?: unknown, device = 0): Promise<Result> {
    const script = `
      const result = await (await import(${JSON.stringify(module)})).${name}(${JSON.stringify(argument)})
      process.stdout.write('\\n' + JSON.stringify(result ?? null), () => process.exit())`
    const path = join(this.#folder, `call-${randomBytes(4).toString('hex')}.mjs`)
    writeFileSync(path, script)
    const { code, stdout, stderr } = await this.#node([path], { CUDA_VISIBLE_DEVICES: this.uuids[device] })
    if (code !== 0) throw new Error(`${name} ended with ${code}: ${stdout}${stderr}`)
    return JSON.parse(stdout.slice(stdout.lastIndexOf('\n')))
  }

  #node(args: string[], variables: Record<string, string>): Promise<Ended> {
    const options = { cwd: this.#folder, env: { ...process.env, ...this.env, ...variables }, maxBuffer: 2 ** 28 }
    return new Promise(resolve => {
      execFile(process.execPath, args, options, (error, stdout, stderr) =>
        resolve({ code: error?.code ?? error?.signal ?? 0, stdout, stderr })
      )
    })
  }
}

/** The output of a process, and its exit code or the signal that ended it. */
export interface Ended {
  code: number | string
  stdout: string
  stderr: string
}

/** Returns the counts of this process, which {@link StandInGpus.call} has started and which has used its device. */
export function ownCounts(): Counts {
  return readCounts(process.env['STAND_IN_FOLDER']!, process.pid)
}

/** Returns what a process did between two readings. The sizes of its memory are those of the later one. */
export function subtract(later: Counts, earlier: Counts): Counts {
  const difference = { ...later }
  for (const name of [...TOTALS, 'synchronizations', 'launches'] as const) difference[name] -= earlier[name]
  const calls = Object.entries(later.calls).map(([name, count]) => [name, count - (earlier.calls[name] ?? 0)] as const)
  const { liveBytes, peakBytes } = later
  return { ...difference, liveBytes, peakBytes, calls: Object.fromEntries(calls.filter(([, count]) => count > 0)) }
}

/** The file has records of 64 bytes: a name, padded with zeros, and a 64-bit count. */
function readCounts(folder: string, pid: number): Counts {
  const file = readFileSync(join(folder, `${pid}.counts`))
  const all = new Map<string, number>()
  for (let start = 0; file[start] > 0; start += 64) {
    all.set(file.toString('latin1', start, file.indexOf(0, start)), Number(file.readBigInt64LE(start + 56)))
  }
  const matching = (pattern: RegExp): [string, number][] => [...all].filter(([name]) => pattern.test(name))
  const sum = (pattern: RegExp): number => matching(pattern).reduce((total, [, count]) => total + count, 0)
  return {
    ...(Object.fromEntries(TOTALS.map(name => [name, all.get(name) ?? 0])) as Record<(typeof TOTALS)[number], number>),
    pid,
    device: all.get('device') ?? -1,
    synchronizations: sum(SYNCHRONIZATIONS),
    launches: sum(LAUNCHES),
    calls: Object.fromEntries(matching(/^(?!cudnnPlans$)(cu|nccl)/))
  }
}

function nvidiaSmi(uuids: string[], sizes: number[]): string {
  const print = (line: (uuid: string, i: number) => string): string => `echo '${uuids.map(line).join('\n')}'`
  return `#!/bin/sh
case "$1" in
-L) ${print((uuid, i) => `GPU ${i}: Stand-in A100 (UUID: ${uuid})`)};;
--query-gpu=index,uuid,name,memory.total) ${print((uuid, i) => `${i}, ${uuid}, Stand-in A100, ${Math.ceil(sizes[i] / 2 ** 20)}`)};;
--query-gpu=driver_version) ${print(() => '580.65.06')};;
--query-gpu=uuid,compute_cap) ${print(uuid => `${uuid}, 8.0`)};;
*) echo "the stand-in does not know $1"; exit 2;;
esac
`
}
