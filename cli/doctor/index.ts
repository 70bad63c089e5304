/**
 * @packageDocumentation
 *
 * The checks of `mesh doctor`, with one file per subject.
 *
 * @example
 * import { checks, thisMachine } from './cli/doctor/index.ts'
 * const machine = await thisMachine('/var/lib/gradmesh')
 * for (const check of checks) for (const { message, mend } of await check(machine)) console.log(message, mend)
 */
import type { NativeReport } from '../../native/index.ts'
import { checkAddon } from './addon.ts'
import { checkData } from './data.ts'
import { checkEngine } from './engine.ts'
import { checkFabrics } from './fabrics.ts'
import type { Finding, Machine } from './finding.ts'
import { checkLimits } from './limits.ts'
import { checkNode } from './node.ts'
import { checkPorts } from './ports.ts'
import { checkState } from './state.ts'

export type { Finding, Machine } from './finding.ts'

/** The checks, in the order in which they are printed. */
export const checks: ((machine: Machine) => Promise<Finding[]>)[] = [
  checkNode,
  checkState,
  checkLimits,
  checkEngine,
  checkFabrics,
  checkAddon,
  checkPorts,
  checkData
]

/** Returns the real machine. @param stateBase - the folder that contains the state folders of this user's nodes */
export async function thisMachine(stateBase: string): Promise<Machine> {
  const { findFabrics, findGpus, rdmaProblem } = await import('../../mesh/index.ts')
  const gpus = () => findGpus({ versions: true })
  return { nodeVersion: process.versions.node, stateBase, gpus, fabrics: findFabrics, rdmaProblem, native, tryProvider }
}

async function native(): Promise<NativeReport> {
  return (await import('../../native/index.ts')).nativeReport()
}

async function tryProvider(name: string): Promise<string | undefined> {
  return await (await import('../../actors/training/index.ts')).tryProvider(name)
}
