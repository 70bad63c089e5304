// The exchanges in which each trainer is one rank of the strategy.

import { arenaSizes } from '../../../collectives/runner.ts'
import { TwoLevelBackend } from '../../../collectives/two-level.ts'
import { partsOf } from '../../../collectives/two-level-core.ts'
import { resizeArenas } from '../../../engines/arenas.ts'
import type { Grouping } from '../devices/device-groups.ts'
import { createPartSum, createTensorExchange, has16Bits } from './by-tensor.ts'
import type { Exchange, ExchangeInit } from './exchange.ts'
import type { Plan } from './plan-core.ts'

const ON_HOSTS: Record<Plan['onHosts'], (init: ExchangeInit) => Promise<Exchange>> = {
  channels: async ({ plan }) => ({ leavesGradients: plan.commits !== 'steps' }),

  async gradients({ plan, createNative }) {
    const backend = createNative()
    await backend.negotiate(plan.sum!)
    return { backend, leavesGradients: plan.commits !== 'steps' || plan.group.members.length === 1 }
  },

  async tensors(init) {
    const native = init.createNative({ has16Bits: has16Bits(init) })
    await native.negotiate(init.plan.sum!, true)
    const backend = createTensorExchange(init, native)
    return { backend, leavesGradients: false, passOptions: () => ({ receiver: backend }) }
  },

  async round({ run: { arenas }, plan: { strategy, state, group, sum }, createNative }) {
    resizeArenas(arenas, { ...strategy.arenas(state, group), landing: arenas.landing.length })
    const backend = createNative({ array: arenas.outgoing.subarray(0, sum!.range.length) })
    await backend.negotiate(sum!)
    return { backend, leavesGradients: true }
  }
}

/** Opens the exchange that the plan names for the hosts, and gives the arenas their sizes. */
export async function openOnHosts(init: ExchangeInit): Promise<Exchange> {
  const { onHosts, strategy, state, group } = init.plan
  const exchange = await ON_HOSTS[onHosts](init)
  resizeArenas(init.run.arenas, arenaSizes(strategy, state, group, exchange.backend))
  return exchange
}

/** Opens the exchange in which each device group sums first, and then each rank sums its slice with the other groups. */
export async function openOnDevices(init: ExchangeInit, { groups, own: node, buckets }: Grouping): Promise<Exchange> {
  const { strategy, state, group, sum } = init.plan
  const { rank, signal } = init.generation
  const isOneGroup = groups.length === 1
  const allParts = partsOf(groups, { length: group.size, tail: group.tail, buckets }, sum!.algorithm)
  const parts = allParts.filter(({ ranks }) => ranks.includes(rank))
  const native = init.createNative({ has16Bits: has16Bits(init) })
  const sumNatively = isOneGroup || sum!.segment !== undefined ? undefined : await native.negotiateParts(parts)
  signal.throwIfAborted()
  const repeatStep = (reason: string) => init.coordinator.reportFault(new Error(reason))
  const sumParts = group.encodes && !isOneGroup ? createPartSum(init, native, parts) : sumNatively
  const backend = new TwoLevelBackend({ node, parts, buckets, isOneGroup, sumParts, overlapsAlone: group.encodes, signal, repeatStep })
  resizeArenas(init.run.arenas, { ...strategy.arenas(state, group), landing: backend.landingFloats })
  return { backend, leavesGradients: node !== undefined, passOptions: () => ({ onReady: backend.onReady }) }
}
