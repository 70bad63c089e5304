// The options that the queue and the coordinator read. Every kind of job has them.
import { InvalidParametersError, MAX_TRAINERS } from '../common/index.ts'
import {
  boolean,
  duration,
  group,
  integer,
  LABEL_KEY,
  label,
  listOf,
  oneOf,
  string,
  valueType,
  wrongValue
} from '../common/options/index.ts'
import { DEFAULT_PRIORITY, DEFAULT_SLICE, MAX_PRIORITY } from './queue/limits.ts'

/** A number of trainers, `all` for one to any number, or a range, which a flag gives as `1..4`. */
const trainers = valueType<number | 'all' | { min: number; max: number }>(
  (flag, text) => {
    if (text === 'all') return 'all'
    const [, first, last] = /^(\d{1,4})(?:\.\.(\d{1,4}))?$/.exec(text) ?? []
    const [min, max] = [Number(first), Number(last ?? first)]
    const takes = `a number from 1 to ${MAX_TRAINERS}, all, or two numbers such as 1..4`
    if (!(min >= 1 && max <= MAX_TRAINERS)) throw wrongValue(flag, takes, text)
    if (min > max) throw wrongValue(flag, `the smaller number first: ${max}..${min}`, text)
    return min === max ? min : { min, max }
  },
  z => {
    const count = integer(1, MAX_TRAINERS).schema(z)
    const range = z.strictObject({ min: count, max: count }).refine(({ min, max }) => min <= max, 'min must not be greater than max')
    return z.union([count, z.literal('all'), range])
  }
)

/** The labels that a node must have, which a flag gives as comma-separated `key=value` pairs. */
const labels = valueType<Record<string, string>>(
  (flag, text, before = {}) => {
    let labels = before
    for (const part of text.split(',')) {
      const [[key, value]] = Object.entries(label(flag, part))
      if (value === '') throw wrongValue(flag, 'key=value, such as gpu=h200,region=eu', text)
      if (Object.hasOwn(labels, key) && labels[key] !== value) {
        throw new InvalidParametersError(`${flag} names ${key} twice: no node is both ${key}=${labels[key]} and ${key}=${value}`)
      }
      labels = { ...labels, [key]: value }
    }
    return labels
  },
  z => z.record(z.string().regex(LABEL_KEY), z.string().max(255)).refine(labels => Object.keys(labels).length <= 32, 'at most 32 labels')
)

const hosts = valueType<string[]>(
  (flag, text, before = []) => {
    const names = text.split(',').map(name => name.trim())
    if (names.includes('')) throw wrongValue(flag, 'names of machines, such as gpu2,gpu3', text)
    return [...before, ...names]
  },
  z => z.array(z.string().min(1).max(512)).max(1024)
)

/** A job and the state in which it must end, which a flag gives as `JOB`, `JOB:done`, `JOB:failed` or `JOB:any`. */
const dependency = valueType<{ job: string; exit: 'done' | 'failed' | 'any' }>(
  (flag, text) => {
    const [, job, exit = 'done'] = /^([^:]{1,64})(?::(done|failed|any))?$/.exec(text) ?? []
    if (job === undefined) throw wrongValue(flag, 'a job, or a job and how it must have ended: JOB:done, JOB:failed, JOB:any', text)
    return { job, exit: exit as 'done' | 'failed' | 'any' }
  },
  z => z.strictObject({ job: z.string().min(1).max(64), exit: z.enum(['done', 'failed', 'any']) })
)

export const queueOptions = group('Scheduling', {
  trainers: {
    type: trainers,
    value: '<n|min..max|all>',
    default: 'all',
    to: 'spec',
    common: true,
    help: 'number of devices; a range, or all, uses as many as are available'
  },
  priority: {
    type: integer(0, MAX_PRIORITY),
    value: '<n>',
    default: DEFAULT_PRIORITY,
    to: 'spec',
    help: `scheduling priority from 0 to ${MAX_PRIORITY}; higher runs first (docs/train/scheduling.md)`
  },
  slice: {
    type: duration(1000, 86_400_000),
    value: '<time>',
    default: DEFAULT_SLICE,
    defaultHelp: '1m',
    to: 'spec',
    help: 'time slice: the least time for which the job keeps its devices while jobs of equal priority wait'
  },
  timeLimit: {
    type: duration(1000, 365 * 86_400_000),
    value: '<time>',
    to: 'spec',
    onResume: 'reset',
    help: 'save and stop the job when it has held devices for this long, such as 12h; its start counts too'
  },
  where: {
    type: labels,
    value: '<labels>',
    to: 'spec',
    help: 'use only nodes with these comma-separated labels (see mesh join --label), such as gpu=h200,region=eu; device=cpu selects CPUs'
  },
  exclude: {
    type: hosts,
    value: '<hosts>',
    to: 'spec',
    help: 'leave out these comma-separated machines, named as in mesh status'
  },
  after: {
    type: listOf(dependency, { max: 64 }),
    value: '<job>',
    to: 'spec',
    onResume: 'reset',
    help: 'start after this job succeeds; use JOB:failed to start after it fails, or JOB:any for either; may be repeated'
  },
  wait: {
    type: boolean,
    default: false,
    to: 'spec',
    help: 'wait for devices or labels that the mesh does not have yet, instead of failing'
  },
  onSplit: {
    type: oneOf('wait', 'continue', 'auto'),
    value: '<what>',
    default: 'auto',
    to: 'spec',
    help: 'what a job does without a majority of its nodes: wait, continue, or auto, with which training continues on one of two nodes'
  },
  name: { type: string(0, 64), value: '<text>', to: 'spec', help: 'a display name for the job' }
})
