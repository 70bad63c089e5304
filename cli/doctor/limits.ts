import { bytes } from '../../common/text/index.ts'
import type { Finding } from './finding.ts'

/** Reports the memory and the cores that a node may use here, and any cgroup limits behind them. */
export async function checkLimits(): Promise<Finding[]> {
  const { availableCores, availableMemory, cgroupLimits, memoryLimit } = await import('../../native/index.ts')
  const { memoryBytes, cpus } = cgroupLimits()
  const cores = availableCores()
  const limited = memoryBytes === memoryLimit() ? ' (cgroup limit)' : ''
  const quota = cpus === Infinity ? '' : ` (cgroup quota of ${Number(cpus.toFixed(2))})`
  return [
    { check: 'memory', standing: 'ok', message: `${bytes(availableMemory())} available of ${bytes(memoryLimit())}${limited}` },
    { check: 'cores', standing: 'ok', message: `${cores} usable${quota}` }
  ]
}
