/**
 * Measures the peak memory of training GPT-2 small with AdamW, next to PyTorch. Both take a few steps, write a checkpoint, evaluate one
 * batch and save the model. gradmesh runs as `mesh train` on an ONNX export of the same module.
 *
 *   npm run bench -- memory [--layers 12] [--length 128] [--batch 2] [--steps 2] [--no-pytorch] [--timeline] [--keep FOLDER]
 *
 * The memory of all of a command's processes is sampled every 20 ms: their private memory, each shared arena once, and the mapped program
 * files once. `--timeline` prints it per process as it changes, and `--keep` reuses the ONNX file in a folder. It needs Linux, 5 GB of disk
 * space, and PyTorch with the onnx package in `python3` or in the interpreter that GRADMESH_PYTHON names.
 */
import { spawn } from 'node:child_process'
import { once } from 'node:events'
import { existsSync, mkdirSync, mkdtempSync, readdirSync, readFileSync, readlinkSync, rmSync, statSync, writeFileSync } from 'node:fs'
import { tmpdir } from 'node:os'
import { join } from 'node:path'
import { parseArgs } from 'node:util'
import { createRng } from '../common/index.ts'
import { findPython } from '../test/interop/programs.ts'

const { values } = parseArgs({
  allowNegative: true,
  options: {
    layers: { type: 'string', default: '12' },
    length: { type: 'string', default: '128' },
    batch: { type: 'string', default: '2' },
    steps: { type: 'string', default: '2' },
    pytorch: { type: 'boolean', default: true },
    timeline: { type: 'boolean', default: false },
    keep: { type: 'string' }
  }
})
const VOCABULARY = 50257
const SAMPLE_INTERVAL_MS = 20
/** The timeline gets a line when the memory has changed by this much. */
const TIMELINE_STEP_BYTES = 150e6

interface Usage {
  total: number
  /** The private memory of each process. */
  processes: number[]
  shared: number
}

/** Returns the memory of a process and its descendants, in bytes. */
function usageOf(root: number): Usage {
  const processes: number[] = []
  const arenas = new Map<number, number>()
  let files = 0
  const pids = [String(root)]
  for (const pid of pids) {
    try {
      const status = readFileSync(`/proc/${pid}/status`, 'utf8')
      const bytes = (key: string) => 1024 * Number(new RegExp(`^${key}:\\s+(\\d+)`, 'm').exec(status)?.[1] ?? 0)
      processes.push(bytes('RssAnon'))
      files = Math.max(files, bytes('RssFile'))
      pids.push(...(readFileSync(`/proc/${pid}/task/${pid}/children`, 'utf8').match(/\d+/g) ?? []))
      for (const descriptor of readdirSync(`/proc/${pid}/fd`).map(name => `/proc/${pid}/fd/${name}`)) {
        if (!readlinkSync(descriptor).startsWith('/memfd:')) continue
        const { ino, blocks } = statSync(descriptor)
        arenas.set(ino, blocks * 512)
      }
    } catch {
      // The process has ended or closed a file meanwhile. The next sample sees its new state.
    }
  }
  const sum = (numbers: Iterable<number>) => [...numbers].reduce((a, b) => a + b, 0)
  const shared = sum(arenas.values())
  return { total: sum(processes) + shared + files, processes, shared }
}

const gigabytes = (bytes: number): string => (bytes / 1e9).toFixed(2)

/** Runs a command with one compute thread, and returns the highest total of its memory. */
async function peakOf(command: string, args: string[], env: Record<string, string> = {}): Promise<number> {
  const child = spawn(command, args, { env: { ...process.env, OMP_NUM_THREADS: '1', ...env }, stdio: ['ignore', 'pipe', 'pipe'] })
  const start = performance.now()
  const log = (line: string) => values.timeline && console.log(`${((performance.now() - start) / 1000).toFixed(1).padStart(6)} s  ${line}`)
  let [output, peak, shown] = ['', 0, 0]
  for (const stream of [child.stdout, child.stderr]) {
    stream.on('data', text => {
      output += text
      log(String(text).trim())
    })
  }
  const timer = setInterval(() => {
    const { total, processes, shared } = usageOf(child.pid!)
    peak = Math.max(peak, total)
    if (Math.abs(total - shown) < TIMELINE_STEP_BYTES) return
    shown = total
    log(`${gigabytes(total)} GB: ${gigabytes(shared)} shared, ${processes.map(gigabytes).join(' + ')} private`)
  }, SAMPLE_INTERVAL_MS)
  const [code, signal] = await once(child, 'close').finally(() => clearInterval(timer))
  if (code !== 0) throw new Error(`${command} ended with ${code ?? signal}: ${output.slice(-1000)}`)
  return peak
}

function writeTokens(path: string, samples: number): void {
  const rng = createRng(path.length)
  writeFileSync(
    path,
    Uint16Array.from({ length: samples * Number(values.length) + 1 }, () => rng.int(VOCABULARY))
  )
}

const python = findPython('torch', 'onnx')
if (python.skip) {
  console.error(python.skip)
  process.exit(1)
}
const folder = mkdtempSync(join(tmpdir(), 'gradmesh-memory-'))
try {
  const { layers, length, batch, steps, keep = folder } = values
  const script = (mode: string, into: string) => [
    '-W',
    'ignore',
    join(import.meta.dirname, 'gpt2.py'),
    mode,
    into,
    layers,
    length,
    batch,
    steps
  ]
  const model = join(keep, 'gpt2.onnx')
  const data = join(folder, 'data')
  for (const path of [keep, data]) mkdirSync(path, { recursive: true })
  if (!existsSync(model)) await peakOf(python.path, script('export', keep))
  writeTokens(join(data, 'train.bin'), Number(batch) * Number(steps))
  writeTokens(join(data, 'val.bin'), Number(batch))
  const ours = await peakOf(
    process.execPath,
    [
      ...[join(import.meta.dirname, '../cli/launcher.mjs'), 'train', '--model', model, '--out', join(folder, 'run')],
      ...['--data', `tokens:${data}?length=${length}&dtype=uint16&vocabulary=${VOCABULARY}`],
      ...['--trainers', '1', '--where', 'device=cpu', '--batch', batch, '--epochs', '1', '--optimizer', 'adamw', '--lr', '0.0001']
    ],
    { XDG_STATE_HOME: join(folder, 'state') }
  )
  const theirs = values.pytorch ? await peakOf(python.path, script('train', folder)) : undefined
  console.log(`GPT-2 with ${layers} layers and AdamW, batches of ${batch} × ${length} tokens`)
  console.log('| gradmesh, GB | PyTorch, GB | ratio |\n| --- | --- | --- |')
  console.log(`| ${gigabytes(ours)} | ${theirs ? gigabytes(theirs) : '-'} | ${theirs ? (ours / theirs).toFixed(2) : '-'} |`)
} finally {
  rmSync(folder, { recursive: true })
}
