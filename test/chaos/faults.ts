// Runs a training job and durable counters under a random schedule of faults.
//
// A run passes if all of these hold:
//
// - Every sample was applied once per epoch. The model has one weight per sample, which counts it independently of the job's own records.
// - The counters contain every acknowledged write once and no refused write, in an order that agrees with the calls.
// - After the last fault, all five nodes vote, train and write again.
// - A restored folder is noticed, and no other fault is mistaken for one.
// - No node crashes or leaves an error unhandled.
import { appendFileSync, rmSync } from 'node:fs'
import { join } from 'node:path'
import { setTimeout as sleep } from 'node:timers/promises'
import { oneHotJob, readApplied } from '../faults/one-hot.ts'
import { until } from '../processes/cluster.ts'
import { checkSamples } from './checks.ts'
import { Fleet, type FleetNode, TIMEOUT_MS } from './fleet.ts'
import { JobMonitor, percent } from './progress.ts'
import { describeFault, type Fault, faultSchedule, ROUND_SECONDS } from './schedule.ts'
import type { Testbed } from './testbed.ts'
import { Writers } from './writers.ts'

const NODES = 5
/** A power of two, so that a step adds exactly 1 to the weight of each of its samples. */
const GLOBAL_BATCH = 64
/** An epoch takes about five seconds, so every full disk meets a checkpoint. */
const SAMPLES = 25 * GLOBAL_BATCH
const SAMPLE_MS = 14
const BASELINE_SECONDS = 8
const CLOSE_PROBABILITY = 0.02

/** Returns the violations. The time of two rounds is left for the start, the undisturbed period and the checks. */
export async function runFaults(testbed: Testbed, { seed, minutes }: { seed: string; minutes: number }): Promise<string[]> {
  const rounds = faultSchedule(seed, Math.max(1, Math.floor((60 * minutes) / ROUND_SECONDS) - 2), NODES)
  console.log(`The schedule of seed ${seed}, in seconds after the undisturbed start:`)
  for (const fault of rounds.flat()) console.log(`${String(fault.at).padStart(7)}    ${describeFault(fault)}`)
  testbed.record({ seed, minutes, schedule: rounds.flat() })

  const fleet = new Fleet(testbed, NODES, SAMPLE_MS)
  await fleet.start()
  await fleet.converged()
  const base = await oneHotJob(join(testbed.scratch, 'data'), SAMPLES)
  const { job } = await fleet.client.submit({ ...base, globalBatch: GLOBAL_BATCH, lr: GLOBAL_BATCH, epochs: 100_000, logEvery: 5 })
  const monitor = new JobMonitor(testbed, fleet, job)
  const writers = new Writers(testbed, fleet)
  await Promise.all([writers.start(), monitor.trainsOnAll()])
  const start = testbed.now() + BASELINE_SECONDS
  await testbed.sleepUntil(start)
  const rate = monitor.progress.rate(start - BASELINE_SECONDS, start)
  testbed.log(`${NODES} nodes make ${rate.toFixed(1)} steps/s undisturbed`)

  for (const faults of rounds) {
    await Promise.all(
      faults.map(async fault => {
        await testbed.sleepUntil(start + fault.at)
        testbed.log(`step ${monitor.progress.step}, ${monitor.status?.members.length} trainers: ${describeFault(fault)}`)
        const victims = fault.hosts.map(index => fleet.nodes[index]!)
        for (const victim of victims) victim.faulty = true
        await inject(testbed, fleet, fault, victims)
        for (const victim of victims) victim.faulty = false
      })
    )
    // A restored node needs the others to catch up, and the next round may remove one of them for good.
    if (faults.some(({ kind }) => kind === 'restore' || kind === 'snapshot')) await allVote(fleet)
  }
  const end = testbed.now()
  const goodput = monitor.progress.goodput(start, end, rate)
  const longestStallSeconds = monitor.progress.longestStall(start, end)
  testbed.log(`goodput ${percent(goodput)}, longest stall ${longestStallSeconds.toFixed(1)} s`)
  testbed.record({ stepsPerSecond: rate, goodput, longestStallSeconds })

  await allVote(fleet)
  await monitor.trainsOnAll()
  await until('every node to write to every counter', () => writers.blockedSince(end).length === 0, TIMEOUT_MS).catch(error => {
    throw new Error(`${error.message}: ${writers.blockedSince(end).join(', ')}`)
  })
  testbed.log('all nodes train and write again')

  const [violations, { samples, step }] = await Promise.all([writers.check(), monitor.stop()])
  const { weights } = await readApplied(fleet.client, job, join(testbed.out, 'run'))
  violations.push(...checkSamples(weights, samples), ...fleet.nodes.flatMap(checkCopies))
  violations.push(...fleet.nodes.flatMap(node => node.unhandledErrors()))
  if (samples !== step * GLOBAL_BATCH) violations.push(`the job reports ${samples} samples for ${step} steps of ${GLOBAL_BATCH}`)
  if (step < monitor.progress.step) violations.push(`the job stopped at step ${step}, but had reached step ${monitor.progress.step}`)
  const counted = weights.reduce((sum, weight) => sum + weight, 0)
  testbed.log(`samples: ${samples} reported, ${counted} counted in the model's weights`)
  testbed.record({ samples: { reported: samples, counted } })
  return violations
}

async function allVote(fleet: Fleet): Promise<void> {
  await fleet.converged()
  for (const { host, client } of fleet.nodes)
    await until(
      `all nodes to vote, as ${host.name} sees it`,
      async () => !/does not vote/.test(`${(await client.status()).problems}`),
      TIMEOUT_MS
    )
}

/** A node must notice that its folder was restored, and must take nothing else for a copy. */
function checkCopies(node: FleetNode): string[] {
  const { name } = node.host
  const noticed = node.timesLogged('does not vote until it has caught up') > 0
  return [
    ...(node.restores > 0 && !noticed ? [`${name} did not notice that its folder was restored`] : []),
    ...(node.restores === 0 && noticed ? [`${name} took its own folder for a copy`] : []),
    ...(node.timesLogged('a second node with the identity') > 0 ? [`${name} took a restart for a second node with one identity`] : [])
  ]
}

/** Applies a fault, and resolves when it has been removed again. */
async function inject(testbed: Testbed, fleet: Fleet, fault: Fault, victims: FleetNode[]): Promise<void> {
  const { network } = testbed
  const node = victims[0]!
  const { host } = node
  const duration = sleep(fault.seconds * 1000)
  switch (fault.kind) {
    case 'kill':
      await node.kill()
      await duration
      return await node.start()
    case 'renumber':
      await node.kill()
      testbed.renumber(host)
      await duration
      return await node.start()
    case 'restore':
    case 'snapshot': {
      const copy = node.copyFolder()
      await duration
      await node.kill()
      node.restoreFolder(copy, fault.kind === 'snapshot')
      return await node.start()
    }
    case 'terminate':
      await node.terminate()
      node.erase()
      return await node.start()
    case 'freeze':
      host.signal('SIGSTOP')
      await duration
      return host.signal('SIGCONT')
    case 'partition': {
      const others = `{ ${fleet.nodes.filter(other => !victims.includes(other)).map(other => other.host.address)} }`
      for (const victim of victims) for (const side of ['saddr', 'daddr']) network.drop(victim.host, `ip ${side} ${others}`)
      await duration
      for (const victim of victims) network.heal(victim.host)
      return
    }
    case 'one-way':
    case 'mtu': {
      const side = fault.direction === 'incoming' ? 'daddr' : 'saddr'
      network.drop(host, fault.kind === 'mtu' ? 'meta length > 1400' : `ip ${side} ${host.address}`)
      await duration
      return network.heal(host)
    }
    case 'full-disk': {
      const filler = join(node.disk, 'filler')
      // The node frees space when it deletes old files, so the disk is filled again and again.
      const refill = setInterval(() => fillDisk(filler), 100)
      await duration
      clearInterval(refill)
      return rmSync(filler)
    }
    case 'streams':
      node.setConditions({ closeProbability: CLOSE_PROBABILITY })
      await duration
      return node.setConditions({ closeProbability: 0 })
    case 'clock':
      node.setConditions({ clockOffsetMs: fault.jumpMinutes! * 60_000 })
      await duration
      return node.setConditions({ clockOffsetMs: 0 })
  }
}

function fillDisk(file: string): void {
  const block = new Uint8Array(1 << 20)
  try {
    for (;;) appendFileSync(file, block)
  } catch (error) {
    if ((error as NodeJS.ErrnoException).code !== 'ENOSPC') throw error
  }
}
