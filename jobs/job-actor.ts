import { z } from 'zod'
import { type ActorType, actor, type Handlers, type Runtime, type TurnContext } from '../actors/index.ts'
import { FencedError, NotFoundError } from '../common/index.ts'
import type { Mesh } from '../mesh/index.ts'
import { Coordinator, type JobCalls, type JobSummary } from './actors.ts'
import { book, finalUsage, timeHeld, usageSchema } from './queue/account-core.ts'
import { accountSchema, freshAccount } from './queue/types.ts'
import { anyJobRecord, check, jobResultSchema, RECORD_TTL_MS } from './records.ts'

/** How often the actor checks that the mesh still has the job's record. */
const CHECK_INTERVAL_MS = 60_000
const ENDED_CHECK_INTERVAL_MS = 3_600_000
/** The same limit as for a replicated record. */
const MAX_RECORD = 64 * 1024

const bytes = z.custom<Uint8Array>(value => value instanceof Uint8Array && value.length <= MAX_RECORD, 'expected at most 64 KiB of bytes')

const stateSchema = z.object({
  record: bytes.optional(),
  n: z.number().int().nonnegative().default(0),
  account: accountSchema.optional(),
  last: z.object({ crew: z.string(), counted: z.number(), ran: z.number().default(0) }).default({ crew: '', counted: 0, ran: 0 }),
  result: jobResultSchema.optional()
})

type State = z.infer<typeof stateSchema>

/** @throws FencedError unless `node` hosts the job's coordinator, according to this node's view of the membership */
export function checkCoordinatorHost(runtime: Pick<Runtime, 'owner'>, node: string, job: string): void {
  if (runtime.owner(Coordinator.name, job) === node) return
  throw new FencedError(`${node} does not host the coordinator of job ${job}, according to this node`)
}

/** Defines the job actor. {@link JobCalls} describes its methods. */
export function jobActor({ records }: Pick<Mesh, 'records'>, runtime: Pick<Runtime, 'owner'>): ActorType<JobCalls> {
  /** Returns the state, initialized from the job's record if it is empty. @throws NotFoundError */
  const opened = (context: TurnContext<State>, given?: Uint8Array): State & { account: JobSummary['account'] } => {
    const { state, key } = context
    if (state.record === undefined) {
      state.record = given ?? records.get('job', key)?.payload
      if (state.record === undefined) throw new NotFoundError(`no job is named ${key}`)
      const { job, submitted } = anyJobRecord.decode(state.record)
      if (job !== key) throw new NotFoundError(`the record of job ${job} was submitted to job ${key}`)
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
        checkCoordinatorHost(runtime, context.from, context.key)
        const state = opened(context)
        if (state.result !== undefined) return summary(state)
        const { account, last } = book({ account: state.account, last: state.last }, usage, Date.now())
        Object.assign(state, { account, last, n: state.n + 1 })
        return summary(state)
      },
      end: (context, result) => {
        const state = opened(context)
        if (state.result === undefined) {
          const { account } = state
          const usage = { deviceMs: finalUsage(account, Date.now()), ranMs: timeHeld(account, Date.now()), preempted: account.preempted }
          state.result = { ...check('result', jobResultSchema, result), ...usage }
          state.n++
          context.schedule('look', { after: ENDED_CHECK_INTERVAL_MS, call: 'look' })
        }
        return state.result
      },
      status: context => summary(opened(context)),
      look: context => {
        const { key, state } = context
        const known = records.get('job', key) !== undefined
        // The result is kept as long as a returning node could still announce the job as if it were new.
        const old = state.result !== undefined && Date.now() - state.result.finished > RECORD_TTL_MS
        if (state.record === undefined || (old && !known)) return context.erase()
        if (!known && state.result === undefined) records.put('job', key, state.record, { ttl: RECORD_TTL_MS })
        context.schedule('look', { after: state.result === undefined ? CHECK_INTERVAL_MS : ENDED_CHECK_INTERVAL_MS, call: 'look' })
      }
    }
  })
}
