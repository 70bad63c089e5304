// Compares a script's bytes on the network and its result with those of DistributedDataParallel, on separate hosts.
import t, { type Test } from 'tap'
import { type Host, Network, networkUnavailable, startMesh, startNode } from '../../../hosts/index.ts'
import { findPython } from '../../support/programs.ts'

const { path: python, skip: noPython } = findPython('torch')
const skip = noPython || networkUnavailable()
const timeout = 600_000
/** The error is relative to the change of a tensor. Every gradient passes through layers of bfloat16, which has 8 bits of precision. */
const MAX_ERROR = 2 ** -5

type Result = Record<string, { bytes: number; error: number }>
const resultIn = (output: string): Result => JSON.parse(/result (\{.*\})/.exec(output)![1])

t.setTimeout(1_200_000)

/** @param names - the host of each rank */
async function hostsWithReference(t: Test, names: string[]): Promise<{ hosts: Host[]; ddp: Result }> {
  const network = new Network(t, { python })
  const hosts = [...new Set(names)].map(name => network.addHost(name, { megabits: 500 }))
  const env = { MASTER_ADDR: hosts[0].address, MASTER_PORT: '29500', WORLD_SIZE: `${names.length}`, GLOO_SOCKET_IFNAME: 'eth0' }
  for (const host of hosts) host.write({ project: new URL('../../fixtures/script-traffic', import.meta.url) })
  const runs = names.map((name, rank) => {
    const host = hosts.find(other => other.name === name)!
    return host.output('python train.py ddp', { cwd: 'project', env: { ...env, RANK: `${rank}`, OMP_NUM_THREADS: '1' } })
  })
  return { hosts, ddp: resultIn((await Promise.all(runs))[0]) }
}

/** The script fails unless gradients leave its host during each backward pass. @param halved - the phases that a codec must halve */
async function compare(t: Test, host: Host, flags: string, ddp: Result, halved: string[] = []): Promise<void> {
  const output = await host.output(`mesh train train.py ${flags}`, { cwd: 'project' })
  // The nodes copy a job's results in the background, which would count as the next job's bytes.
  await host.output(`mesh rm ${/^job (\w+), results/m.exec(output)![1]}`)
  for (const [phase, { bytes, error }] of Object.entries(resultIn(output))) {
    const ratio = bytes / ddp[phase].bytes
    t.ok(ratio <= (halved.includes(phase) ? 0.55 : 1.1), `${flags}, ${phase}: ${ratio.toFixed(3)} times the bytes of DDP`)
    t.ok(error < MAX_ERROR, `${flags}, ${phase}: an error of ${error}`)
  }
}

t.test('gradients leave a host during the backward pass, in as few bytes as under DDP', { skip, timeout }, async t => {
  const { hosts, ddp } = await hostsWithReference(t, ['a', 'b', 'c'])
  await startMesh(hosts, ['--python', python])
  await compare(t, hosts[0], '--trainers 3', ddp)
  await compare(t, hosts[0], '--trainers 3 --codec bf16', ddp, ['float32', 'sparse'])
})

t.test('the same holds between a host whose two devices form a group and a host with one device', { skip, timeout }, async t => {
  const { hosts, ddp } = await hostsWithReference(t, ['a', 'a', 'b'])
  const invitedBy = await startNode(hosts[0], ['--python', python, '--cpus', '2'])
  await startNode(hosts[1], ['--python', python], { invitedBy })
  await compare(t, hosts[0], '--trainers 3 --exchange device --stages 16', ddp)
  await compare(t, hosts[0], '--trainers 3 --exchange device --codec bf16 -- padded', ddp, ['float32', 'sparse'])
  await compare(t, hosts[0], '--trainers 3 --strategy-option algorithm=hierarchical --codec bf16', ddp, ['float32', 'sparse'])
})
