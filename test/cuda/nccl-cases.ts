// The members of the groups in nccl.test.ts. Each runs in a process with a device, and calls the engine's thread as a trainer does.
import { mkdirSync } from 'node:fs'
import { join } from 'node:path'
import { deviceSlice } from '../../training/collectives/two-level-core.ts'
import { createArenas } from '../../training/engines/arenas.ts'
import type { DeviceExchange } from '../../training/engines/device-exchange.ts'
import { startThread } from '../../training/engines/onnx-thread.ts'
import { until } from '../processes/cluster.ts'
import { smallNetwork } from '../training/engines/device-cases.ts'
import { type Counts, ownCounts, subtract } from './stand-in.ts'

const TIMEOUT_MS = 120_000

export interface Member {
  folder: string
  rank: number
  size: number
}

async function startEngine() {
  const graph = smallNetwork()
  const arenas = createArenas({ parameters: graph.layout.total, statistics: graph.state.total, optimizer: 0 })
  const { parameters, gradients } = arenas
  const optimizer = { spec: { name: 'sgd' as const }, state: arenas.optimizer }
  const runner = await startThread({ graph, provider: 'cuda', threads: 1, parameters, gradients, optimizer })
  // Kernels compute nothing, so gradients get to the device through an update.
  const update = () => runner.resident!.update({ rate: 0.1, denominator: 1, gradients: 'host', half: false })
  return { runner, exchange: runner.deviceExchange!, gradients: gradients.subarray(0, parameters.length), update }
}

function open(exchange: DeviceExchange, { folder, rank, size }: Member, generation = 0, timeoutMs = TIMEOUT_MS): Promise<number[]> {
  const own = join(folder, `group-${generation}`)
  mkdirSync(own, { recursive: true })
  return exchange.open({ folder: own, rank, size, known: [1, rank], timeoutMs })
}

const messageOf = (call: Promise<unknown>): Promise<string> => call.then(String, (error: Error) => error.message)

/** Runs each collective on gradients whose element i is (i + 1) · 10^rank. Returns the host's gradients after each download. */
export async function runCollectives(member: Member) {
  const { rank, size } = member
  const { runner, exchange, gradients, update } = await startEngine()
  const [start, end] = deviceSlice(rank, size, gradients.length)
  const setGradients = async (): Promise<void> => {
    gradients.set(gradients.map((_, i) => (i + 1) * 10 ** rank))
    await update()
  }
  const scatter = async (empty = false): Promise<number[]> => {
    gradients.fill(-1)
    await exchange.reduceScatter({ empty })
    return [...gradients]
  }
  const measure = async (calls: () => Promise<unknown>): Promise<Counts & { reported: number[] }> => {
    const [before, { toDevice, fromDevice }] = [ownCounts(), runner.copied!]
    await calls()
    return { ...subtract(ownCounts(), before), reported: [runner.copied!.toDevice - toDevice, runner.copied!.fromDevice - fromDevice] }
  }
  const library = await exchange.probe()
  const known = await open(exchange, member)
  const pinning = [await measure(() => scatter(true)), await measure(() => exchange.close())]
  await open(exchange, member, 1)
  pinning.push(await measure(() => scatter(true)), await measure(setGradients))
  const scattered = await scatter()
  await setGradients()
  const withoutRankOne = await scatter(rank === 1)
  await setGradients()
  const allreduceCounts = await measure(() => exchange.allreduce({ empty: false }))
  const afterAllreduce = await scatter()
  await exchange.close()
  await open(exchange, member, 2)
  const twoLevelCounts = await measure(async () => {
    await scatter()
    for (let i = start; i < end; i++) gradients[i] = i + 1
    await exchange.allGather()
  })
  const afterAllGather = await scatter()
  const deserted = rank === 0 ? await desert(exchange) : undefined
  await update()
  await runner.close()
  return {
    library,
    known,
    start,
    end,
    scattered,
    withoutRankOne,
    afterAllreduce,
    afterAllGather,
    allreduceCounts,
    twoLevelCounts,
    pinned: pinning.map(({ pinnedBytes }) => pinnedBytes),
    deserted
  }
}

/** Enters a collective that the other members never enter, and closes the group while it waits. */
async function desert(exchange: DeviceExchange): Promise<{ error: string; aborts: number }> {
  const before = ownCounts()
  const calls = (name: string): Promise<number> => until(name, () => subtract(ownCounts(), before).calls[name])
  const summing = messageOf(exchange.allreduce({ empty: false }))
  await calls('ncclAllReduce')
  await exchange.close()
  return { error: await summing, aborts: await calls('ncclCommAbort') }
}

/** Returns why a group does not form with each fault. The engine must still work afterwards, and its thread must end. */
export async function failToOpen({ faults, ...member }: Member & { faults: string[] }): Promise<string[]> {
  const { runner, exchange, update } = await startEngine()
  const errors: string[] = []
  for (const [generation, fault] of faults.entries()) {
    process.env['STAND_IN_NCCL'] = fault
    const timeoutMs = fault === 'hangs' ? 200 : TIMEOUT_MS
    errors.push(await messageOf(exchange.probe().then(() => open(exchange, member, generation, timeoutMs))))
    await exchange.close()
    await update()
  }
  await runner.close()
  return errors
}
