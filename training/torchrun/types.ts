// The options and the public types of script jobs. Commands import this file, so it loads nothing heavy.
import { MAX_SLOTS, MAX_TRAINERS } from '../../common/index.ts'
import { boolean, integer, listOf, type SpecFields, string, valueType, wrongValue } from '../../common/options/index.ts'
import { boundaryOptions, type EnvironmentSpec } from '../../files/projects/options.ts'
import type { AnyJobStatus, CommonSpec } from '../../jobs/types.ts'

export const SCRIPT_KIND = 'script'

/** The variable that names the folder whose content survives restarts. */
export const CHECKPOINT_VARIABLE = 'GRADMESH_CHECKPOINT_DIR'

/** A job's ranks are bound to the cores near their GPUs if it sets this variable to 1. */
export const NUMA_VARIABLE = 'GRADMESH_NUMA_BINDING'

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

/** A number of processes, or `auto` for one per device. A flag also accepts torchrun's `gpu` and `cpu` for that. */
const processCount = valueType<number | 'auto'>(
  (flag, text) => {
    if (['auto', 'gpu', 'cpu'].includes(text)) return 'auto'
    if (/^[1-9]\d{0,3}$/.test(text) && Number(text) <= MAX_SLOTS) return Number(text)
    throw wrongValue(flag, `auto, or a number from 1 to ${MAX_SLOTS}`, text)
  },
  z => z.union([integer(1, MAX_SLOTS).schema(z), z.literal('auto')])
)

/** Numbers of ranks, which a flag separates with commas. */
const rankCounts = valueType<number[]>(
  (flag, text) => {
    const sizes = [...new Set(text.split(',').map(Number))]
    if (/^\d+(,\d+)*$/.test(text) && sizes.every(size => size >= 1 && size <= MAX_TRAINERS)) return sizes
    throw wrongValue(flag, `numbers from 1 to ${MAX_TRAINERS}, such as 2,4,8`, text)
  },
  z => z.array(integer(1, MAX_TRAINERS).schema(z)).min(1).max(MAX_TRAINERS)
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
    help: 'number of nodes; with a range, the script restarts on fewer when a node is lost, and on more after its next save'
  },
  worldSizes: {
    type: rankCounts,
    value: '<sizes>',
    defaultHelp: 'that of the first start',
    to: 'spec',
    help: 'the comma-separated numbers of ranks with which the script works; an argument such as {256/world_size} also keeps its global batch'
  },
  perNode: {
    type: boolean,
    to: 'spec',
    help: 'start one process on each node, for a program that starts its own ranks; its arguments may have {node_rank}, {nnodes}, {nproc_per_node}, {master_addr} and {master_port}'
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
    help: "a further argument for the script once it has saved a checkpoint; in --restart-arg='--resume=out/step-*.pt', that is the newest match; may be repeated"
  },
  acceptDifferences: {
    type: boolean,
    implied: false,
    to: 'spec',
    help: 'go on if a node computes with other versions of packages than yours'
  },
  module: { type: boolean, to: 'spec', help: 'run SCRIPT as a module, like python -m' },
  noPython: {
    type: boolean,
    to: 'spec',
    help: 'run SCRIPT as a command; installed commands and shell scripts are also recognized without this'
  },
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
  /** The script's path in that folder, the name of an installed command or, with `module`, that of a module. */
  script: string
  args?: string[]
  /** Whether the job's one process runs as under plain Python, without torchrun's variables and placeholders. @internal */
  isPlain?: true
  /** Whether the script is a trial, which changes neither the project nor any other place. @internal */
  privateFolder?: true
  /** The value that becomes the job's score: a name that the script prints, or `FILE:KEY`. @internal */
  score?: { name: string; higherIsBetter: boolean }
  /** With it, the mesh's other devices compute rows of the script's calls. The fields are flags of `mesh python`. @internal */
  spread?: { trainers?: number | undefined; localBatchNorm?: boolean | undefined; idle?: number | undefined }
}

export function isTorchrunJob<Status extends AnyJobStatus>(status: Status): status is Status & { spec: ScriptSpec } {
  return status.kind === SCRIPT_KIND
}
