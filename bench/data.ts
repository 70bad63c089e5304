// `npm run bench -- data [jpeg] [parquet] [memory] [s3]`: measures the data loader. GRADMESH_PYTHON names a Python with torchvision and
// pyarrow, and GRADMESH_MINIO the MinIO server. `memory` writes 10 GB to the temporary folder.
import { spawn } from 'node:child_process'
import { globSync, mkdtempSync, readFileSync, rmSync } from 'node:fs'
import { tmpdir } from 'node:os'
import { join } from 'node:path'
import { createInterface } from 'node:readline'
import { startDelayingProxy, startMinio } from '../test/interop/support/minio.ts'
import { findMinio, findPython, type Program, runPython } from '../test/interop/support/programs.ts'
import { measureJpeg } from './data-jpeg.ts'
import { measureParquet } from './data-parquet.ts'

const launcher = join(import.meta.dirname, '../cli/launcher.mjs')
const S3_DELAY_MS = 20

interface Run {
  /** The time from the start of the command to the report of its first step. */
  firstStepMs: number
  /** The time from the first step to the last. */
  trainingMs: number
  /** The time that the trainer waited for data after its first step. */
  waitMs: number
  /** The peak resident memory of the trainer's process. */
  peakBytes: number
}

function required({ path, skip }: Program): string {
  if (!skip) return path
  console.error(skip)
  process.exit(2)
}

/** Returns the peak resident memory of the largest child process of `pid`, which is the trainer. */
function peakOfChildren(pid: number): number {
  try {
    const children = globSync(`/proc/${pid}/task/*/children`).flatMap(file => readFileSync(file, 'utf8').split(' ').filter(Boolean))
    return Math.max(
      0,
      ...children.map(child => 1024 * Number(/VmHWM:\s*(\d+)/.exec(readFileSync(`/proc/${child}/status`, 'utf8'))?.[1] ?? 0))
    )
  } catch {
    // A process ended while it was being read.
    return 0
  }
}

async function train(folder: string, flags: string[], env: Record<string, string> = {}): Promise<Run> {
  const out = mkdtempSync(join(folder, 'run-'))
  const started = performance.now()
  const common = ['train', '--embedded', '--trainers', '1', '--lr', '0.001', '--json', '--log-every', '1', '--out', out]
  const child = spawn(process.execPath, [launcher, ...common, ...flags], {
    env: { ...process.env, ...env },
    stdio: ['ignore', 'pipe', 'inherit']
  })
  const run: Run = { firstStepMs: 0, trainingMs: 0, waitMs: 0, peakBytes: 0 }
  const sampler = setInterval(() => {
    run.peakBytes = Math.max(run.peakBytes, peakOfChildren(child.pid!))
  }, 100)
  let [step, state] = [0, '']
  for await (const line of createInterface(child.stdout)) {
    const event = JSON.parse(line)
    if (event.type === 'result') state = event.state
    if (event.type !== 'metrics') continue
    if (step === 0) run.firstStepMs = performance.now() - started
    else run.waitMs += (event.dataWaitMs ?? 0) * (event.step - step)
    step = event.step
    run.trainingMs = performance.now() - started - run.firstStepMs
  }
  clearInterval(sampler)
  if (state !== 'done') throw new Error(`mesh train ${flags.join(' ')} failed`)
  return run
}

async function writeSamples(folder: string, megabytes: number): Promise<string> {
  const path = join(folder, String(megabytes))
  await runPython(required(findPython('pyarrow')), new URL('data-files.py', import.meta.url), [path, String(megabytes)])
  return path
}

const rate = (value: number): string => Math.round(value).toLocaleString('en')

const parts: Record<string, (folder: string) => Promise<void>> = {
  async jpeg() {
    const { gradmesh, pytorch } = await measureJpeg(required(findPython('torchvision')))
    console.log(
      `JPEG to 224×224, images per CPU second: ${rate(gradmesh)}, DataLoader ${rate(pytorch!)}, ratio ${(gradmesh / pytorch!).toFixed(2)}`
    )
  },

  async parquet() {
    for (const { name, gradmesh, pyarrow } of await measureParquet(required(findPython('pyarrow')))) {
      console.log(
        `Parquet with ${name}, rows per CPU second: ${rate(gradmesh)}, pyarrow ${rate(pyarrow)}, ratio ${(gradmesh / pyarrow).toFixed(2)}`
      )
    }
  },

  async memory(folder) {
    for (const megabytes of [100, 10_000]) {
      const path = await writeSamples(folder, megabytes)
      for (const format of ['npy', 'parquet']) {
        // These steps read 600 MB, which is six shuffle windows.
        const { firstStepMs, peakBytes } = await train(folder, [
          '--model',
          'mlp?hidden=16',
          '--data',
          join(path, format),
          '--batch',
          '128',
          '--steps',
          '1500'
        ])
        console.log(
          `${megabytes} MB of ${format}: first step after ${(firstStepMs / 1000).toFixed(1)} s, trainer's peak ${rate(peakBytes / 1e6)} MB`
        )
      }
      rmSync(path, { recursive: true })
    }
  },

  async s3(folder) {
    const path = await writeSamples(folder, 500)
    const minio = await startMinio(required(findMinio()))
    const proxy = await startDelayingProxy(minio.port, S3_DELAY_MS)
    try {
      for (const name of globSync('*/*', { cwd: path })) await minio.put(`data/${name}`, readFileSync(join(path, name)))
      for (const [format, model, steps] of [
        ['npy', 'cifar10-quick', '400'],
        ['parquet', 'mlp?hidden=2048', '2000']
      ] as const) {
        const flags = ['--model', model, '--data', `s3://data/${format}`, '--batch', '64', '--steps', steps]
        const { waitMs, trainingMs } = await train(folder, flags, { ...minio.env, AWS_ENDPOINT_URL: proxy.url })
        const share = ((100 * waitMs) / trainingMs).toFixed(1)
        console.log(
          `${model} on 500 MB of ${format} from S3 with ${S3_DELAY_MS} ms of delay: waited ${share} % of ${(trainingMs / 1000).toFixed(0)} s`
        )
      }
    } finally {
      await proxy.close()
      await minio.close()
    }
  }
}

const names = process.argv.length > 2 ? process.argv.slice(2) : Object.keys(parts)
const unknown = names.find(name => !Object.hasOwn(parts, name))
if (unknown !== undefined) required({ path: '', skip: `there is no part '${unknown}'; choose from ${Object.keys(parts).join(', ')}` })
const folder = mkdtempSync(join(tmpdir(), 'gradmesh-bench-data-'))
try {
  for (const name of names) await parts[name]!(folder)
} finally {
  rmSync(folder, { recursive: true, force: true })
}
