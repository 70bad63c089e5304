// Reads the stacks of a worker's Python processes. python/gradmesh_engine/startup/stacks.py is the other side.
import { readdir, readFile, readlink, stat } from 'node:fs/promises'
import { setTimeout as sleep } from 'node:timers/promises'
import { ProcessTable } from '../../native/index.ts'
import type { Stack } from '../types.ts'
import { stacksIn } from './text.ts'

const POLL_INTERVAL_MS = 100
const POLLS_PER_SIGNAL = 10

/** Returns the stacks of the Python processes of the worker in `slot`, which descend from `roots`. */
export async function readStacks(slot: string, roots: readonly number[]): Promise<Stack[]> {
  const family = (await new ProcessTable().families(roots)).flat()
  // A process that ends meanwhile has no stack.
  const dumps = await Promise.all(family.map(pid => dumpOf(pid).catch(() => undefined)))
  return dumps.flatMap(dump => (dump === undefined ? [] : stacksIn(dump, slot)))
}

/** Returns faulthandler's text, which is empty if the process does not answer, or undefined if it is no Python of a job. */
async function dumpOf(pid: number): Promise<string | undefined> {
  const descriptors = (await readdir(`/proc/${pid}/fd`)).map(name => `/proc/${pid}/fd/${name}`)
  const targets = await Promise.all(descriptors.map(path => readlink(path).catch(() => '')))
  const file = descriptors[targets.findIndex(target => target.endsWith(`/gradmesh-stacks-${pid} (deleted)`))]
  if (file === undefined) return undefined
  const { size: start } = await stat(file)
  for (const signal of ['SIGURG', 'SIGWINCH']) {
    process.kill(await interruptibleThread(pid), signal)
    for (let poll = 0, before = start; poll < POLLS_PER_SIGNAL || before > start; poll++) {
      await sleep(POLL_INTERVAL_MS)
      const { size } = await stat(file)
      if (size > start && size === before) return String((await readFile(file)).subarray(start))
      before = size
    }
  }
  return ''
}

/** A thread that waits for a disk or a network mount gets no signal, but another one can report for it. */
async function interruptibleThread(pid: number): Promise<number> {
  for (const thread of [pid, ...(await readdir(`/proc/${pid}/task`))]) {
    if (/\) [RS] [^)]*$/.test(await readFile(`/proc/${pid}/task/${thread}/stat`, 'utf8'))) return Number(thread)
  }
  return pid
}
