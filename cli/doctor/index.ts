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
import type { ProbeReply, Trial } from '../../training/index.ts'
import { checkAddon } from './addon.ts'
import { checkData } from './data.ts'
import { checkEngine } from './engine.ts'
import { checkFabrics } from './fabrics.ts'
import type { Finding, Machine } from './finding.ts'
import { checkLimits } from './limits.ts'
import { checkNode } from './node.ts'
import { checkPorts } from './ports.ts'
import { checkPytorch } from './pytorch.ts'
import { checkState } from './state.ts'

export type { Finding, Machine } from './finding.ts'
export { checkChoice, checkDividedCalls } from './gpu-scripts.ts'
export { checkSteps } from './gpu-steps.ts'
export { checkGpuTraining, describeMachine } from './gpu-training.ts'
export { checkGpusTogether, checkMeshGpus } from './gpus-together.ts'
export { stateFolderNamed } from './state.ts'

/** The checks, in the order in which they are printed. */
export const checks: ((machine: Machine) => Promise<Finding[]>)[] = [
  checkPytorch,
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
  const { findFabrics, findGpus } = await import('../../mesh/index.ts')
  const gpus = () => findGpus({ versions: true })
  return { nodeVersion: process.versions.node, stateBase, gpus, fabrics: findFabrics, rdmaProblem, native, tryProvider, tryTraining }
}

async function rdmaProblem(port: string): Promise<string | undefined> {
  return await (await import('./rdma-link.ts')).tryRdmaPort(port)
}

async function native(): Promise<NativeReport> {
  return (await import('../../native/index.ts')).nativeReport()
}

async function tryProvider(name: string, uuid?: string): Promise<string | undefined> {
  const training = await import('../../training/index.ts')
  return await training.tryProvider(name, training.pinnedTo({ kind: 'gpu', uuid }))
}

async function tryTraining(trial: Trial, uuid?: string): Promise<ProbeReply> {
  const training = await import('../../training/index.ts')
  return await training.tryTraining(trial, training.pinnedTo({ kind: 'gpu', uuid }))
}
