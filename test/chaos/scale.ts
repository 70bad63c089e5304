// Starts many nodes at once, measures how long they take to form a mesh, and trains one job on all of them.
import { execFileSync } from 'node:child_process'
import { join } from 'node:path'
import { oneHotJob, readApplied } from '../faults/one-hot.ts'
import type { Host } from '../hosts/index.ts'
import { checkSamples } from './checks.ts'
import { Fleet } from './fleet.ts'
import { JobMonitor } from './progress.ts'
import type { Testbed } from './testbed.ts'

const JOIN_TARGET_SECONDS = 20
/** A power of two, so that a step adds exactly 1 to the weight of each of its samples. */
const GLOBAL_BATCH = 256
const STEP_MS = 500
const STEPS = 20

export async function runScale(testbed: Testbed, { nodes }: { nodes: number }): Promise<string[]> {
  const fleet = new Fleet(testbed, nodes, (STEP_MS * nodes) / GLOBAL_BATCH)
  pinNeighbours(fleet.nodes.map(node => node.host))
  const launched = testbed.now()
  await fleet.start()
  const startSeconds = testbed.now() - launched
  testbed.log(`all ${nodes} nodes have started after ${startSeconds.toFixed(1)} s`)
  await fleet.converged()
  const joinSeconds = testbed.now() - launched
  testbed.log(`every node sees all ${nodes} after ${joinSeconds.toFixed(1)} s; the target is ${JOIN_TARGET_SECONDS} s`)
  testbed.record({ nodes, startSeconds, joinSeconds })

  const base = await oneHotJob(join(testbed.scratch, 'data'), 16 * GLOBAL_BATCH)
  const submitted = testbed.now()
  const { job } = await fleet.client.submit({ ...base, trainers: nodes, globalBatch: GLOBAL_BATCH, lr: GLOBAL_BATCH })
  const monitor = new JobMonitor(testbed, fleet, job)
  await monitor.trainsOnAll(1)
  const firstStepSeconds = testbed.now() - submitted
  testbed.log(`the job trains on all ${nodes} nodes ${firstStepSeconds.toFixed(1)} s after it was submitted`)
  await monitor.trainsOnAll(STEPS)
  const { samples, step, generation } = await monitor.stop()
  testbed.log(`it has made ${step} steps with ${samples} samples, and is in generation ${generation}`)
  testbed.record({ firstStepSeconds, step, samples, generations: generation })
  const { weights } = await readApplied(fleet.client, job, join(testbed.out, 'run'))
  return checkSamples(weights, samples)
}

/** All namespaces share the kernel's limit of 1,024 learned ARP entries, which 33 hosts exceed. Permanent entries do not count. */
function pinNeighbours(hosts: Host[]): void {
  const mac = (index: number) => `02:00:00:00:00:${(index + 1).toString(16).padStart(2, '0')}`
  for (const [self, { namespace }] of hosts.entries()) {
    const entries = hosts.flatMap(({ address }, i) => (i === self ? [] : [`neigh add ${address} lladdr ${mac(i)} dev eth0 nud permanent`]))
    execFileSync('ip', ['-n', namespace, '-batch', '-'], { input: [`link set eth0 address ${mac(self)}`, ...entries, ''].join('\n') })
  }
}
