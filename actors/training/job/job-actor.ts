import { z } from 'zod'
import { NotFoundError } from '../../../common/index.ts'
import { type ActorType, actor, type Handlers, type TurnContext } from '../../runtime/index.ts'
import { book, usageSchema } from '../queue/account-core.ts'
import { accountSchema, freshAccount } from '../queue/types.ts'
import type { JobCalls, Standing } from './definition.ts'
import { check, jobRecord, jobResultSchema, RECORD_TTL } from './records.ts'

/** Between two looks at whether the mesh still knows the job, ms. */
const LOOK = 60_000
/** The same for one that has ended, ms. */
const LOOK_ENDED = 3_600_000
/** A record is at most as large as a replicated one. */
const MAX_RECORD = 64 * 1024

const bytes = z.custom<Uint8Array>(
  value => value instanceof Uint8Array && value.length <= MAX_RECORD,
  'a job record is bytes, 64 KiB at most'
)

const stateSchema = z.object({
  record: bytes.optional(),
  n: z.number().int().nonnegative().default(0),
  account: accountSchema.optional(),
  last: z.object({ crew: z.string(), counted: z.number() }).default({ crew: '', counted: 0 }),
  result: jobResultSchema.optional()
})

type State = z.infer<typeof stateSchema>

/** What the node that hosts a job actor gives to it. */
export interface JobPorts {
  /** The job's record as this node knows it, encoded. */
  record(job: string): Uint8Array | undefined
  /** Makes a job known to all nodes again. */
  announce(job: string, record: Uint8Array): void
  /** Whether a node hosts the crew of a job, as this one sees it. @throws FencedError when not */
  speaksFor(node: string, job: string): void
}

/** The job actor: its calls say what it is. */
export function jobActor(ports: JobPorts): ActorType<JobCalls> {
  /** The state with the job in it. @throws NotFoundError */
  const opened = (context: TurnContext<State>, given?: Uint8Array): State & { account: Standing['account'] } => {
    const { state, key } = context
    if (state.record === undefined) {
      state.record = given ?? ports.record(key)
      if (state.record === undefined) throw new NotFoundError(`no job is named ${key}`)
      const { job, submitted } = jobRecord.decode(state.record)
      if (job !== key) throw new NotFoundError(`the record of job ${job} was handed to job ${key}`)
      state.account = freshAccount(submitted)
      // After a forced recovery without a replica, the sequence must continue above the numbers that nodes have already seen.
      state.n = Math.max(state.n + 1, Date.now())
      context.schedule('look', { after: LOOK, call: 'look' })
    }
    return state as State & { account: Standing['account'] }
  }
  const standing = ({ n, account, result }: State): Standing => ({ n, account: account!, ...(result === undefined ? {} : { result }) })
  return actor<State, Handlers<State, JobCalls>>('job', {
    state: stateSchema,
    calls: {
      submit: (context, record) => standing(opened(context, check('submission', bytes, record))),
      report: (context, report) => {
        const usage = check('usage', usageSchema, report)
        ports.speaksFor(context.from, context.key)
        const state = opened(context)
        if (state.result !== undefined) return standing(state)
        const { account, last } = book({ account: state.account, last: state.last }, usage, Date.now())
        Object.assign(state, { account, last, n: state.n + 1 })
        return standing(state)
      },
      end: (context, word) => {
        const state = opened(context)
        if (state.result === undefined) {
          state.result = check('result', jobResultSchema, word)
          state.n++
          context.schedule('look', { after: LOOK_ENDED, call: 'look' })
        }
        return state.result
      },
      status: context => standing(opened(context)),
      look: context => {
        const { key, state } = context
        const known = ports.record(key) !== undefined
        // As long as a node that was away may tell of the job as if it were new, somebody has to know that it has ended.
        const old = state.result !== undefined && Date.now() - state.result.finished > RECORD_TTL
        if (state.record === undefined || (old && !known)) return context.erase()
        if (!known && state.result === undefined) ports.announce(key, state.record)
        context.schedule('look', { after: state.result === undefined ? LOOK : LOOK_ENDED, call: 'look' })
      }
    }
  })
}
