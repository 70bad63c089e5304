// The options and the public types of script jobs. Commands import this file, so it loads nothing heavy.
import { MAX_SLOTS, MAX_TRAINERS } from '../../common/index.ts'
import { boolean, integer, listOf, type SpecFields, string, valueType, wrongValue } from '../../common/options/index.ts'
import type { AnyJobStatus, CommonSpec } from '../jobs/types.ts'
import { boundaryOptions, type EnvironmentSpec } from '../projects/options.ts'

export const SCRIPT_KIND = 'script'

/** The variable that names the folder whose content survives restarts. */
export const CHECKPOINT_VARIABLE = 'GRADMESH_CHECKPOINT_DIR'

/** How the message of a job begins if it has failed because of the size of that folder. */
export const NOT_REPLICABLE = `${CHECKPOINT_VARIABLE} cannot be replicated`

/** How it begins if what the script has written in its project cannot be saved. */
export const FILES_NOT_SAVED = "the script's files cannot be saved"

/** A range of nodes, which a flag gives as `N` or `MIN:MAX`. */
const nodeRange = valueType<{ min: number; max: number }>(
  (flag, text) => {
    const [, first, last] = /^(\d{1,4})(?::(\d{1,4}))?$/.exec(text) ?? []
    const [min, max] = [Number(first), Number(last ?? first)]
    if (min >= 1 && min <= max && max <= MAX_TRAINERS) return { min, max }
    throw wrongValue(flag, `a number from 1 to ${MAX_TRAINERS}, or a range such as 1:4`, text)
  },
  z => {
    const count = integer(1, MAX_TRAINERS).schema(z)
    return z.strictObject({ min: count, max: count }).refine(({ min, max }) => min <= max, 'min must not be greater than max')
  }
)

/** A number of processes, or `auto` for one per device. A flag also accepts torchrun's `gpu` for that. */
const processCount = valueType<number | 'auto'>(
  (flag, text) => {
    if (text === 'auto' || text === 'gpu') return 'auto'
    if (/^[1-9]\d{0,3}$/.test(text) && Number(text) <= MAX_SLOTS) return Number(text)
    throw wrongValue(flag, `auto, or a number from 1 to ${MAX_SLOTS}`, text)
  },
  z => z.union([integer(1, MAX_SLOTS).schema(z), z.literal('auto')])
)

export const scriptOptions = {
  nprocPerNode: {
    type: processCount,
    value: '<n|auto>',
    default: 'auto',
    to: 'spec',
    help: 'processes on each node, one per device; auto uses all devices of a node'
  },
  nnodes: {
    type: nodeRange,
    value: '<n|min:max>',
    default: { min: 1, max: MAX_TRAINERS },
    defaultHelp: 'all',
    to: 'spec',
    help: 'number of nodes; with a range, the script restarts when a node is lost, and after its next save when one joins'
  },
  maxRestarts: {
    type: integer(0, 10_000),
    value: '<n>',
    default: 0,
    to: 'spec',
    help: 'how often to restart the script after it fails; restarts because nodes come or go do not count'
  },
  restartArg: {
    type: listOf(string(1, 4096), { max: 64 }),
    value: '<arg>',
    to: 'spec',
    storedAs: 'restartArgs',
    help: 'a further argument for the script once it has saved something, such as --restart-arg=--resume; may be repeated'
  },
  module: { type: boolean, to: 'spec', help: 'run SCRIPT as a module, like python -m' },
  resume: {
    type: string(1, 4096),
    value: '<dir>',
    to: 'spec',
    help: `start with the files of an earlier job's --out, or with a copy of any folder in ${CHECKPOINT_VARIABLE}`
  },
  ...boundaryOptions
} as const

/** A job that runs a Python script once on each of its devices, as torchrun does. Its paths are those of the submitting node. */
export interface ScriptSpec extends Omit<CommonSpec, 'trainers'>, EnvironmentSpec, SpecFields<typeof scriptOptions> {
  kind: typeof SCRIPT_KIND
  /** The absolute path of the folder that travels with the job. */
  project: string
  /** The script's path in that folder or, with `module`, its module's name. */
  script: string
  args?: string[]
}

export function isTorchrunJob<Status extends AnyJobStatus>(status: Status): status is Status & { spec: ScriptSpec } {
  return status.kind === SCRIPT_KIND
}
