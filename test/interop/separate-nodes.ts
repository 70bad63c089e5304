import { cpSync, rmSync } from 'node:fs'
import { join } from 'node:path'
import { Cluster, type ClusterNode, until, Watch } from '../processes/cluster.ts'
import { HTTPS_FLAGS, laptopOf } from '../processes/team.ts'

const TIMEOUT_MS = 240_000

/**
 * Starts nodes that share no folder with each other or with the project. A user with a token submits through a further node without
 * devices, so the project is uploaded, and each node runs the script in its own copy.
 *
 * @param options.files - the files to copy into the project, by their names in it
 */
export async function separateNodes(
  t: Parameters<typeof Cluster.create>[0],
  { python, count = 3, files = {} }: { python: string; count?: number; files?: Record<string, string | URL> }
) {
  const cluster = await Cluster.create(t, { fullSpeed: true })
  const front = await cluster.join('front', ['--python', python, '--cpus', '0', ...HTTPS_FLAGS])
  const addNode = (name: string) => cluster.join(name, ['--python', python])
  const nodes = await Promise.all(Array.from({ length: count }, (_, i) => addNode(`n${i}`)))
  await cluster.members(count)
  const { home: project, mesh } = await laptopOf(cluster, front, 'ada', 'submit')
  for (const [name, source] of Object.entries(files)) cpSync(source, join(project, name), { recursive: true })

  /** Runs `mesh train` or `mesh run` in the project. It returns once the job exists, and `ended` resolves when the command has ended. */
  async function start(...args: string[]) {
    const before = new Set((await front.client.jobs()).map(status => status.job))
    let early: string | undefined
    const ended = mesh(...args)
    void ended.then(({ text }) => (early = text))
    const job = await until('the job', async () => {
      const text = early
      const found = (await front.client.jobs()).find(status => !before.has(status.job))?.job
      if (found === undefined && text !== undefined) throw new Error(text)
      return found
    })
    const watch = new Watch(front.client, job)
    /** Waits for a line of the script, and returns the node that has printed it last. */
    const nodeThatPrinted = async (pattern: RegExp): Promise<ClusterNode> => {
      const find = () => watch.events.findLast(event => event.type === 'log' && pattern.test(event.message))
      const { node } = (await until(`a line like ${pattern}`, find, TIMEOUT_MS)) as { node?: string }
      return cluster.nodes.find(({ peer }) => peer === node)!
    }
    return { job, watch, ended, nodeThatPrinted }
  }

  /** Kills a node and deletes its disk, so that no path to it can work by accident. */
  async function destroy(node: ClusterNode): Promise<void> {
    await node.kill()
    rmSync(join(cluster.folder, node.name), { recursive: true, force: true, maxRetries: 10 })
  }

  return { cluster, front, nodes, project, mesh, start, destroy, addNode }
}
