/** Stops a node of this machine for `mesh join --stop`. */
import { readdir, readlink, realpath } from 'node:fs/promises'
import { dirname } from 'node:path'
import { setTimeout as sleep } from 'node:timers/promises'
import { InvalidParametersError, NotFoundError } from '../common/index.ts'
import type { Context } from './context.ts'
import { type FoundNode, runningNodes } from './control/discover.ts'
import { isUrl } from './control/logins.ts'
import { untilInterrupted } from './interrupt.ts'

const POLL_MS = 100

/** Sends SIGTERM to a node, and waits until it has released its state folder. @param which - its name or state folder */
export async function stopNode(context: Context, which: string | undefined): Promise<void> {
  if (which !== undefined && isUrl(which)) throw new InvalidParametersError('--stop takes a node of this machine, not a URL')
  const { name, folder, client } = await nodeToStop(context, which)
  const { pid } = await client.ping({ timeout: 15_000 })
  // The id that a node reports from inside a container may belong to another process here.
  if (!(await holdsFolder(pid, folder))) {
    throw new InvalidParametersError(`the node in ${folder} runs in another container or as another user; stop it there`)
  }
  process.kill(pid, 'SIGTERM')
  context.output.line(`waiting for the node (process ${pid}) to hand over its work`)
  await untilInterrupted(context, async signal => {
    while (await holdsFolder(pid, folder)) await sleep(POLL_MS, undefined, { signal })
  })
  context.output.record({ type: 'node-stopped', node: name })
  context.output.line('the node has stopped, and remains a member of its mesh')
}

/** It may be of any release. */
async function nodeToStop({ stateBase }: Context, which: string | undefined): Promise<FoundNode> {
  const nodes: FoundNode[] = []
  for await (const node of runningNodes({ base: stateBase, node: which, embedded: false })) {
    if (which !== undefined) return node
    nodes.push(node)
  }
  if (nodes.length === 1) return nodes[0]!
  if (nodes.length === 0) throw new NotFoundError('no node runs on this machine; if it was started with --state-dir DIR, pass --stop DIR')
  const names = nodes.map(node => node.name).join(', ')
  throw new InvalidParametersError(`several nodes run on this machine (${names}); name one after --stop`)
}

/** Whether a process has a file of the folder open. Other systems than Linux only tell whether the process exists. */
async function holdsFolder(pid: number, folder: string): Promise<boolean> {
  try {
    if (process.platform !== 'linux') return process.kill(pid, 0)
    const descriptors = await readdir(`/proc/${pid}/fd`)
    const files = await Promise.all(descriptors.map(fd => readlink(`/proc/${pid}/fd/${fd}`).catch(() => '')))
    return files.map(dirname).includes(await realpath(folder))
  } catch {
    // The process has ended, or is not this user's.
    return false
  }
}
