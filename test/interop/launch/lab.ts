import { readdirSync, rmSync } from 'node:fs'
import type { Test } from 'tap'
import { type Command, type Host, Network, networkUnavailable, startMesh, startNode } from '../../hosts/index.ts'
import { until } from '../../processes/cluster.ts'
import { findPython } from '../support/programs.ts'

const { path: python, skip: noPython } = findPython()
export const options = { skip: noPython || networkUnavailable(), timeout: 900_000 }

/** Starts a node on each host. Each job gets a new project on the first one. */
export async function startLab(t: Test, names: string, { diskMegabytes }: { diskMegabytes?: number } = {}) {
  const network = new Network(t, { python })
  const hosts = [...names].map((name, i) => network.addHost(name, i === 1 ? { diskMegabytes } : {}))
  const nodes = await startMesh(hosts, ['--python'])
  const home = hosts[0]!
  let jobs = 0

  /** Makes epochs.py wait before an epoch, or without one lets it go on. */
  function hold(epoch?: number, on = hosts): void {
    for (const host of on) {
      const earlier = readdirSync(host.path('/tmp')).filter(name => /^(hold-|finish)/.test(name) && name !== `hold-${epoch}`)
      if (epoch !== undefined) host.write({ [`/tmp/hold-${epoch}`]: '' })
      for (const name of earlier) rmSync(host.path(`/tmp/${name}`))
    }
  }

  function run(line: string, files: Record<string, string | Uint8Array> = {}): Command {
    const cwd = `project-${++jobs}`
    home.write({ [cwd]: new URL('.', import.meta.url) })
    for (const [name, content] of Object.entries(files)) home.write({ [`${cwd}/${name}`]: content })
    return home.start(`mesh run ${line}`, { cwd })
  }

  async function finish(job: Command): Promise<string> {
    for (const host of hosts) host.write({ '/tmp/finish': '' })
    const { code, text } = await job.ended
    if (code !== 0) throw new Error(`the job has ended with ${code}:\n${text}`)
    return text
  }

  async function boot(host: Host): Promise<void> {
    host.powerOn()
    nodes[hosts.indexOf(host)] = await startNode(host, ['--python'])
    for (const { client } of nodes)
      await until('all nodes to meet', async () => (await client.status()).members.every(({ state }) => state === 'alive'))
  }

  return { network, hosts, hold, run, finish, boot, path: (name: string) => home.path(`project-${jobs}/${name}`) }
}
