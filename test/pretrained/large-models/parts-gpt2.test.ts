// Downloads GPT-2 from Hugging Face by name. It needs 9 GB of memory.
import { readFileSync } from 'node:fs'
import { join } from 'node:path'
import { fileURLToPath } from 'node:url'
import t from 'tap'
import { train } from '../../../library/index.ts'
import { startEmbedded } from '../../../node/index.ts'
import type { JobEvent } from '../../../node/service-types.ts'
import { findPython } from '../../interop/support/programs.ts'

const { path: python, skip } = findPython('torch', 'transformers')
const timeout = 1_200_000
t.setTimeout(timeout)
const SAMPLING_INTERVAL_MS = 50

/** Returns the text of a file in /proc, which is empty if the process has just ended. */
function procFile(path: string): string {
  try {
    return readFileSync(`/proc/${path}`, 'utf8')
  } catch {
    return ''
  }
}

/**
 * Follows the peak memory of each trainer together with its Python processes: their private memory, and the arenas that they share. Mapped
 * files, such as PyTorch's libraries, do not count, because a machine holds them once and can drop them.
 */
function watchTrainers(): { stop(): number[] } {
  const peaks = new Map<string, number>()
  const childrenOf = (pid: string): string[] => procFile(`${pid}/task/${pid}/children`).match(/\d+/g) ?? []
  const familyOf = (pid: string): string[] => [pid, ...childrenOf(pid).flatMap(familyOf)]
  const bytesOf = (pid: string): number => {
    const statuses = familyOf(pid).map(member => procFile(`${member}/status`))
    const sizes = (field: RegExp) => statuses.map(status => 1024 * Number(field.exec(status)?.[1] ?? 0))
    return sizes(/^RssAnon:\s*(\d+)/m).reduce((a, b) => a + b) + Math.max(...sizes(/^RssShmem:\s*(\d+)/m))
  }
  const timer = setInterval(() => {
    const children = childrenOf(String(process.pid))
    for (const pid of children.filter(pid => /trainer/.test(procFile(`${pid}/cmdline`)))) {
      peaks.set(pid, Math.max(peaks.get(pid) ?? 0, bytesOf(pid)))
    }
  }, SAMPLING_INTERVAL_MS).unref()
  return {
    stop() {
      clearInterval(timer)
      return [...peaks.values()].sort((a, b) => b - a)
    }
  }
}

async function fineTune(out: string, trainers: number, split: { shard?: number; pipeline?: number }) {
  const node = await startEmbedded({ trainers, device: 'cpu', python })
  const [memory, losses] = [watchTrainers(), [] as number[]]
  const onProgress = (event: JobEvent): void => {
    if (event.type === 'metrics') losses[event.step - 1] = event.loss
  }
  const model = fileURLToPath(new URL('gpt2.py', import.meta.url))
  const settings = { batch: 6, epochs: 3, optimizer: 'adamw', lr: 0.0001, logEvery: 1, checkpointEvery: 3 } as const
  await train({ node, model, ...settings, trainers, ...split, out, onProgress }).finally(() => node.close())
  return { losses, megabytes: memory.stop().map(bytes => Math.round(bytes / 1e6)) }
}

t.test('GPT-2 is fully fine-tuned with AdamW while each trainer needs less than half of what one needs', { skip, timeout }, async t => {
  const folder = t.testdir()
  const whole = await fineTune(join(folder, 'whole'), 1, {})
  t.ok(
    whole.losses.length === 3 && whole.losses[2]! < whole.losses[0]! / 2,
    `one trainer needs ${whole.megabytes} MB for the losses ${whole.losses}`
  )
  for (const [split, parts] of Object.entries({ shard: 5, pipeline: 4 })) {
    const { losses, megabytes } = await fineTune(join(folder, split), parts, { [split]: parts })
    const isEqual = whole.losses.every((loss, step) => Math.abs(losses[step]! / loss - 1) < 1e-3)
    t.ok(isEqual, `the losses with --${split} are ${losses}`)
    t.equal(megabytes.length, parts, 'all trainers were measured')
    t.ok(megabytes[0]! < whole.megabytes[0]! / 2, `the trainers need ${megabytes} MB, and one alone ${whole.megabytes[0]} MB`)
  }
})
