// Simulates jobs with a large state on many nodes of four trainers. All times are virtual.
import { SizedJob } from '../../test/simulation/sized/job.ts'

const seconds = (ms: number): string => `${(ms / 1000).toFixed(1)} s`

/** Yields a line for each strategy, and one for a job that grows from two nodes. @throws Error if a healthy trainer is dropped */
export function* simulateJobs(nodes: number, hasTrees: boolean): Generator<string> {
  const check = ({ dropped }: SizedJob) => {
    if (dropped.size > 0) throw new Error(`healthy trainers were dropped on ${nodes} nodes: ${[...dropped].join(', ')}`)
  }
  for (const strategy of ['allreduce', 'gossip'] as const) {
    const job = new SizedJob(nodes, { strategy, hasTrees })
    const phases = { start: job.add(nodes), 'eight joins': job.add(), ...job.loseRack(), resume: job.resume(), end: job.end() }
    check(job)
    const times = Object.entries(phases).map(([phase, ms]) => `${phase} ${seconds(ms)}`)
    yield `${strategy} on ${nodes} simulated nodes: ${times.join(', ')}${job.generations > 0 ? `; ${job.generations} generations` : ''}`
  }
  const job = new SizedJob(nodes, { strategy: 'allreduce', hasTrees })
  job.add(2)
  const growth = job.add(nodes - 2)
  check(job)
  yield `allreduce grows from 2 to ${nodes} simulated nodes in ${seconds(growth)}`
}
