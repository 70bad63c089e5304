/**
 * Decides on how many of its devices a script starts: the most that its options allow, in equal numbers on its nodes if possible.
 *
 * A script may fail with a new size before it has saved a binary file, saved three times or run for ten minutes. The job avoids that size
 * from then on, and tries a smaller one that is listed or divides one which has worked.
 */
import type { Restarts } from '../../../jobs/records.ts'
import { dividedNumbers } from '../placeholders-core.ts'
import type { ScriptRecord } from '../records.ts'

export type SizeRules = Pick<ScriptRecord['spec'], 'nnodes' | 'nprocPerNode' | 'worldSizes' | 'keepsSize' | 'args' | 'restartArgs'>
export type Sizes = NonNullable<Restarts['sizes']>

export const NO_SIZES: Sizes = { working: [], failing: [] }

/**
 * Returns the number of ranks on each node for the largest world that may work, or undefined if there is none. The first node always has one.
 *
 * @param devices - the job's devices on each node
 */
export function chooseLayout(devices: readonly number[], rules: SizeRules, { working, failing } = NO_SIZES): number[] | undefined {
  if (rules.keepsSize && working[0] !== undefined) return working[0] > sum(devices) ? undefined : layoutOf(working[0], devices, rules)
  const totals = dividedNumbers(rules)
  let hasFailed = false
  for (let size = sum(devices); size > 0; size--) {
    hasFailed ||= failing.includes(size)
    if (failing.includes(size) || rules.worldSizes?.includes(size) === false || totals.some(total => total % size !== 0)) continue
    // Each try costs a start. A script that refuses a size usually divides something among its ranks.
    if (hasFailed && rules.worldSizes === undefined && !working.some(known => known % size === 0)) continue
    const layout = layoutOf(size, devices, rules)
    if (layout !== undefined) return layout
  }
  return undefined
}

/** Whether the user has said that the script may run with several numbers of ranks. Most scripts have another global batch then. */
export function allowsOtherSizes(spec: Partial<SizeRules> & Pick<ScriptRecord['spec'], 'args' | 'onSplit'>): boolean {
  const { nnodes, worldSizes, onSplit } = spec
  return nnodes?.min !== nnodes?.max || worldSizes !== undefined || onSplit === 'continue' || dividedNumbers(spec).length > 0
}

/** Many programs multiply the nodes by their own number of devices, so equal nodes come first. */
function layoutOf(size: number, devices: readonly number[], { nnodes, nprocPerNode }: SizeRules): number[] | undefined {
  for (let nodes = nnodes.min; nodes <= devices.length; nodes++) {
    const each = size / nodes
    if (!Number.isInteger(each) || (nprocPerNode !== 'auto' && each !== nprocPerNode)) continue
    const chosen = [...devices.keys()].filter(node => devices[node]! >= each).slice(0, nodes)
    if (chosen.length === nodes && chosen[0] === 0) return devices.map((_, node) => (chosen.includes(node) ? each : 0))
  }
  if (nprocPerNode !== 'auto' || size < nnodes.min) return undefined
  const layout = [...devices]
  for (let surplus = sum(devices) - size; surplus > 0; surplus--) layout[layout.lastIndexOf(Math.max(...layout))]!--
  return layout
}

/** Combines what several workers remember. */
export function mergeSizes(known: readonly Sizes[]): Sizes {
  const working = new Set(known.flatMap(sizes => sizes.working))
  const failing = new Set(known.flatMap(sizes => sizes.failing))
  return { working: [...working], failing: [...failing].filter(size => !working.has(size)) }
}

/** Names the options that limit the size. It is empty if there are none. */
export function describeSizeRules(rules: SizeRules): string {
  const listed = rules.worldSizes === undefined ? [] : [`--world-sizes ${rules.worldSizes}`]
  return [...listed, ...dividedNumbers(rules).map(total => `{${total}/world_size}`)].join(' and ')
}

function sum(counts: readonly number[]): number {
  return counts.reduce((total, count) => total + count, 0)
}
