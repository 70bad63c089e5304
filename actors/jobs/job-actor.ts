import { z } from 'zod'
import { NotFoundError } from '../../common/index.ts'
import { type ActorType, actor, type Handlers, type TurnContext } from '../runtime/index.ts'
import { jobRecord } from '../training/job/records.ts'
import type { JobCalls, JobSummary } from './actors.ts'
import { book, usageSchema } from './queue/account-core.ts'
import { accountSchema, freshAccount } from './queue/types.ts'
import { check, jobResultSchema, RECORD_TTL_MS } from './records.ts'

/** How often the actor checks that the mesh still has the job's record. */
const CHECK_INTERVAL_MS = 60_000
const ENDED_CHECK_INTERVAL_MS = 3_600_000
/** The same limit as for a replicated record. */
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

/** What the job actor needs from the node that hosts it. */
export interface JobPorts {
  /** The job's record as this node knows it, encoded. */
  record(job: string): Uint8Array | undefined
  /** Publishes the job's record to all nodes again. */
  announce(job: string, record: Uint8Array): void
  /** @throws FencedError unless that node hosts the job's coordinator, as this node sees it */
  speaksFor(node: string, job: string): void
}

/** Defines the job actor. {@link JobCalls} describes its methods. */
export function jobActor(ports: JobPorts): ActorType<JobCalls> {
  /** Returns the state, initialized from the job's record if it is empty. @throws NotFoundError */
  const opened = (context: TurnContext<State>, given?: Uint8Array): State & { account: JobSummary['account'] } => {
    const { state, key } = context
    if (state.record === undefined) {
      state.record = given ?? ports.record(key)
      if (state.record === undefined) throw new NotFoundError(`no job is named ${key}`)
      const { job, submitted } = jobRecord.decode(state.record)
      if (job !== key) throw new NotFoundError(`the record of job ${job} was handed to job ${key}`)
      state.account = freshAccount(submitted)
      // After a forced recovery without a replica, the sequence must continue above the numbers that nodes have already seen.
      state.n = Math.max(state.n + 1, Date.now())
      context.schedule('look', { after: CHECK_INTERVAL_MS, call: 'look' })
    }
    return state as State & { account: JobSummary['account'] }
  }
  const summary = ({ n, account, result }: State): JobSummary => ({ n, account: account!, ...(result === undefined ? {} : { result }) })
  return actor<State, Handlers<State, JobCalls>>('job', {
    state: stateSchema,
    calls: {
      submit: (context, record) => summary(opened(context, check('submission', bytes, record))),
      report: (context, report) => {
        const usage = check('usage', usageSchema, report)
        ports.speaksFor(context.from, context.key)
        const state = opened(context)
        if (state.result !== undefined) return summary(state)
        const { account, last } = book({ account: state.account, last: state.last }, usage, Date.now())
        Object.assign(state, { account, last, n: state.n + 1 })
        return summary(state)
      },
      end: (context, word) => {
        const state = opened(context)
        if (state.result === undefined) {
          state.result = check('result', jobResultSchema, word)
          state.n++
          context.schedule('look', { after: ENDED_CHECK_INTERVAL_MS, call: 'look' })
        }
        return state.result
      },
      status: context => summary(opened(context)),
      look: context => {
        const { key, state } = context
        const known = ports.record(key) !== undefined
        // The result is kept as long as a returning node could still announce the job as if it were new.
        const old = state.result !== undefined && Date.now() - state.result.finished > RECORD_TTL_MS
        if (state.record === undefined || (old && !known)) return context.erase()
        if (!known && state.result === undefined) ports.announce(key, state.record)
        context.schedule('look', { after: state.result === undefined ? CHECK_INTERVAL_MS : ENDED_CHECK_INTERVAL_MS, call: 'look' })
      }
    }
  })
}
