// Runs a Python script on hosts that half fail.
import { spawn } from 'node:child_process'
import { once } from 'node:events'
import { cpSync, writeFileSync } from 'node:fs'
import { availableParallelism } from 'node:os'
import { join } from 'node:path'
import { setTimeout as sleep } from 'node:timers/promises'
import { createRng, shuffle } from '../../common/index.ts'
import { readApplied } from '../faults/one-hot.ts'
import { findPython } from '../interop/support/programs.ts'
import { until } from '../processes/cluster.ts'
import { checkSamples } from './checks.ts'
import { Fleet, type FleetNode, LAUNCHER, TIMEOUT_MS } from './fleet.ts'
import { JobMonitor } from './progress.ts'
import type { Testbed } from './testbed.ts'

const STARVED_MS = 15_000
const BUSY_LOOPS_PER_CORE = 3

/** Returns the violations. The seed decides which host gets which fault. */
export async function runScript(testbed: Testbed, { seed }: { seed: string }): Promise<string[]> {
  const python = findPython('torch')
  if (python.skip) throw new Error(String(python.skip))
  const fleet = new Fleet(testbed, 3, 0)
  const [cut, sick, last] = shuffle([...fleet.nodes], createRng(seed)) as [FleetNode, FleetNode, FleetNode]
  await fleet.start(['--python', python.path])
  await fleet.converged()
  const job = await submit(testbed, last)
  const monitor = new JobMonitor(testbed, fleet, job)
  const breakDisk = ({ host }: FleetNode) => writeFileSync(join(testbed.scratch, `${host.name}-bad-disk`), '')
  const trainsOnTwo = async () => {
    await until('two trainers', () => monitor.status?.members.length === 2, TIMEOUT_MS)
    const { step } = monitor.progress
    await until('two trainers to make steps', () => monitor.progress.step > step + 10, TIMEOUT_MS)
  }
  await monitor.trainsOnAll()

  testbed.log(`${cut.host.name} loses power while the CPUs are starved, and the others run out of memory`)
  cut.faulty = true
  await Promise.all([starveCpus(testbed), sleep(STARVED_MS / 5).then(() => cut.powerOff())])
  await trainsOnTwo()
  cut.host.powerOn()
  await cut.start()
  await monitor.trainsOnAll()
  cut.faulty = false

  testbed.log(`${sick.host.name} cannot read its data`)
  breakDisk(sick)
  await trainsOnTwo()

  testbed.log('no host can read its data')
  fleet.nodes.forEach(breakDisk)
  const { samples, step, message = '' } = await monitor.failure()
  testbed.log(`the job has failed at step ${step}: ${message}`)
  const log = (await monitor.events()).flatMap(event => (event.type === 'log' ? event.message : []))
  const expected = [/too little device memory/, new RegExp(`${sick.host.name}.* is left out.*Input/output error`)]
  const { weights } = await readApplied(fleet.client, job, join(testbed.out, 'run'))
  return [
    // A mean over a share that is no power of two is rounded.
    ...checkSamples(
      weights.map(weight => Math.round(weight * 1000) / 1000),
      samples
    ),
    ...expected.filter(pattern => !log.some(line => pattern.test(line))).map(pattern => `the log lacks ${pattern}`),
    ...log.filter(line => /no trainer has the job's|evict/.test(line)),
    ...(/Input\/output error.*this happened on host/.test(message) ? [] : ['the failure does not name its cause and its host']),
    ...(step < monitor.progress.step ? [`the job saved step ${step}, but had reached step ${monitor.progress.step}`] : []),
    ...fleet.nodes.flatMap(node => node.unhandledErrors())
  ]
}

async function submit(testbed: Testbed, { host, stateDir, client }: FleetNode): Promise<string> {
  const project = join(testbed.scratch, 'project')
  cpSync(new URL('./counts.py', import.meta.url), join(project, 'counts.py'))
  const args = ['train', 'counts.py', '--node', stateDir, '--detach', '--', testbed.scratch]
  const [code] = await once(testbed.spawn(host, ['env', '-C', project, process.execPath, LAUNCHER, ...args]), 'exit')
  if (code !== 0) throw new Error(`mesh train on ${host.name} ended with ${code}`)
  return (await client.jobs())[0]!.job
}

async function starveCpus(testbed: Testbed): Promise<void> {
  const loops = Array.from({ length: BUSY_LOOPS_PER_CORE * availableParallelism() }, () =>
    spawn('sh', ['-c', 'while :; do :; done'], { stdio: 'ignore', timeout: STARVED_MS })
  )
  for (const loop of loops) testbed.teardown(() => loop.kill())
  await Promise.all(loops.map(loop => once(loop, 'exit')))
}
