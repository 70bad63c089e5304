// Remembers which job an actor has submitted under a name, so that a repeated turn finds it on any node.
import { z } from 'zod'
import { type ActorType, actor, type Handlers } from '../../actors/index.ts'

const CHECK_INTERVAL_MS = 86_400_000

const claimSchema = z.object({
  job: z.string(),
  /** A hash of the options with which the job was submitted. */
  digest: z.string(),
  /** The job's encoded record, with which any node can complete a submission that was cut off. */
  record: z.custom<Uint8Array>(value => value instanceof Uint8Array)
})
export type Claim = z.infer<typeof claimSchema>

const stateSchema = z.object({ claim: claimSchema.optional() })
type State = z.infer<typeof stateSchema>

export type ClaimCalls = {
  get(): Claim | undefined
  /** Stores a claim unless the name has one for another job than `replaces`. Returns the claim that counts. */
  claim(request: { claim: Claim; replaces: string | undefined }): Claim
  expire(): void
}

/** A fenced actor for each name. */
export const JobClaim: ActorType<ClaimCalls> = { name: 'gradmesh-job-claim' }

/** @param exists - whether the mesh still has a job */
export function claimActor(exists: (job: string) => boolean): ActorType<ClaimCalls> {
  const check = { after: CHECK_INTERVAL_MS, call: 'expire' }
  return actor<State, Handlers<State, ClaimCalls>>(JobClaim.name, {
    state: stateSchema,
    calls: {
      get: ({ state }) => state.claim,
      claim({ state, schedule }, { claim, replaces }) {
        if (state.claim !== undefined && state.claim.job !== replaces) return state.claim
        state.claim = claim
        schedule('expiry', check)
        return claim
      },
      expire: ({ state, schedule, erase }) => (state.claim && exists(state.claim.job) ? schedule('expiry', check) : erase())
    }
  })
}
