/** The result of a forced recovery of a job. */
export interface JobRecovery {
  job: string
  /** The generation in which live nodes took over the vote, or null if the job's generations had a quorum. */
  generation: number | null
  /** The epoch in which live nodes took over the job's actor, or null if the actor had a quorum or did not exist yet. */
  epoch: number | null
  /** The nodes that the job no longer waits for, with their peer ids and their host names for display. */
  missing: { peer: string; host: string }[]
}
