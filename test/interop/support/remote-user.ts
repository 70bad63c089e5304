import { rmSync } from 'node:fs'
import { pathToFileURL } from 'node:url'
import type { Test } from 'tap'
import { type Host, Network, startMesh, startNode } from '../../hosts/index.ts'
import { until, Watch } from '../../processes/cluster.ts'

const TIMEOUT_MS = 240_000
/** This file exists on every node until `resume` is called. */
export const PAUSE_FILE = '/tmp/pause'

/**
 * Starts three nodes on separate hosts. A user on a laptop submits with a token through a fourth node, which has no devices.
 *
 * @param options.files - the files to copy into the laptop's folder `project`, by their names in it
 */
export async function remoteUser(t: Test, { python, files }: { python: string; files: Record<string, string | URL> }) {
  const network = new Network(t, { python })
  const [laptop, server, ...hosts] = ['laptop', 'front', 'n0', 'n1', 'n2'].map(name => network.addHost(name))
  const nodes = await startMesh(hosts, ['--python'])
  const front = await startNode(server, ['--python', '--cpus', '0', '--http', '0', '--http-host', server.address, '--tls'], {
    invitedBy: nodes[0]
  })
  await until('the devices', async () => (await front.client.status()).members.flatMap(member => member.devices).length === nodes.length)
  const { url, fingerprint } = JSON.parse((await front.command.waitFor(/^\{.*"type":"http".*\n/m))[0])
  const { token } = await front.client.access.createToken({ name: 'ada', role: 'submit' })
  await laptop.output(['mesh', 'login', url, '--fingerprint', fingerprint], { env: { GRADMESH_TOKEN: token } })
  for (const [name, source] of Object.entries(files))
    laptop.write({ [`project/${name}`]: typeof source === 'string' ? pathToFileURL(source) : source })
  for (const host of hosts) host.write({ [PAUSE_FILE]: '' })

  const mesh = (...args: string[]) => laptop.run(['mesh', ...args], { cwd: 'project' })

  /** Runs `mesh train` or `mesh run` in the project. It returns once the job exists, and `ended` resolves when the command has ended. */
  async function start(...args: string[]) {
    const command = laptop.start(['mesh', ...args], { cwd: 'project' })
    const [, job] = await command.waitFor(/\bjob ([0-9a-f]{10})\b/)
    const watch = new Watch(front.client, job)
    /** Waits for a line of the script, and returns the host that has printed it last. */
    const hostThatPrinted = async (pattern: RegExp): Promise<Host> => {
      const find = () => watch.events.findLast(event => event.type === 'log' && pattern.test(event.message))
      const { node } = (await until(`a line like ${pattern}`, find, TIMEOUT_MS)) as { node?: string }
      return nodes.find(({ peer }) => peer === node)!.host
    }
    return { watch, ended: command.ended, hostThatPrinted }
  }

  function resume(): void {
    for (const host of hosts) rmSync(host.path(PAUSE_FILE))
  }

  return { laptop, project: laptop.path('project'), mesh, start, resume }
}
