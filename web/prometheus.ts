import { Counter, Gauge, Registry } from 'prom-client'
import type { JobState, JobStatus, MemberStatus, NodeStatus, PersonUsage } from '../node/service-types.ts'

const MEMBER_STATES = ['alive', 'suspect', 'dead', 'stopped', 'left']
const JOB_STATES: JobState[] = ['waiting', 'starting', 'running', 'paused', 'stopping', 'done', 'failed', 'stopped', 'skipped']

type Sample = [labels: Record<string, string>, value: number | undefined]

/** Formats a node's view of the mesh for Prometheus. Each scrape has a new registry, so that expired jobs disappear. */
export async function prometheusMetrics(status: NodeStatus): Promise<{ type: string; text: string }> {
  const registry = new Registry()
  const add = (name: string, help: string, samples: Sample[]) => {
    const present = samples.filter(([, value]) => value !== undefined)
    if (present.length === 0) return
    const options = { name: `gradmesh_${name}`, help, labelNames: Object.keys(present[0][0]), registers: [registry] }
    const metric = name.endsWith('_total') ? new Counter(options) : new Gauge(options)
    for (const [labels, value = 0] of present) {
      if (metric instanceof Gauge) metric.set(labels, value)
      else metric.inc(labels, value)
    }
  }
  const { members, jobs } = status
  const perState = (states: string[], items: { state: string }[]) =>
    states.map((state): Sample => [{ state }, items.filter(item => item.state === state).length])
  const perMember = (value: (member: MemberStatus) => number) =>
    members.map((member): Sample => [{ peer: member.peer, host: member.host ?? '' }, value(member)])
  // Prometheus itself uses the label `job`.
  const perJob = (value: (job: JobStatus) => number | undefined) =>
    jobs.map((job): Sample => [{ job_id: job.job, job_name: job.spec.name ?? '' }, value(job)])

  add('build_info', 'The version of the node that answers.', [[{ version: status.version, peer: status.peer, mesh: status.mesh }, 1]])
  add('event_loop_delay_p99_seconds', "The 99th percentile of the node's recent event loop delay.", [
    [{}, status.eventLoopDelay.p99 / 1000]
  ])
  add('problems', 'The number of problems that need an operator. mesh status lists them.', [[{}, status.problems?.length ?? 0]])
  const states = members.map(({ state, stopped }) => ({ state: stopped ? 'stopped' : state }))
  add('members', 'The number of members in each state.', perState(MEMBER_STATES, states))
  add('jobs', 'The number of jobs in each state.', perState(JOB_STATES, jobs))
  add('wanted_devices', 'The number of devices that the jobs could use or that actors hold.', [[{}, status.wantedDevices]])
  const memberMetrics: [string, string, (member: MemberStatus) => number][] = [
    ['up', 'Whether the member is alive.', member => Number(member.state === 'alive')],
    ['down', 'Whether the member has failed or cannot be reached.', member => Number(member.state === 'dead' && !member.stopped)],
    ['stopped', 'Whether the member was told to stop, and may return.', member => Number(member.stopped === true)],
    ['storage_fault', 'Whether the member cannot write to its state folder.', member => Number(member.storageFault !== undefined)],
    ['drained', 'Whether the member gets no new jobs because of mesh drain.', member => Number(member.drain !== undefined)],
    ['devices', "The number of the member's devices.", member => member.devices.length],
    ['free_devices', "The number of the member's devices that are not in use.", member => member.devices.filter(d => d.free).length]
  ]
  for (const [name, help, value] of memberMetrics) add(`member_${name}`, help, perMember(value))
  const jobMetrics: [string, string, (job: JobStatus) => number | undefined][] = [
    ['running', 'Whether the job is running.', job => Number(job.state === 'running')],
    ['trainers', "The number of the job's trainers.", job => job.members.length],
    ['generation', "The job's generation, which grows when its trainers change.", job => job.generation],
    ['step', "The job's step.", job => job.step],
    ['epoch', "The job's epoch, counted from 0.", job => job.epoch],
    ['loss', 'The latest training loss, or the test loss of a job that is done.', job => job.loss],
    ['accuracy_ratio', 'The latest test accuracy.', job => job.accuracy],
    ['samples_per_second', 'The throughput of all trainers.', job => job.samplesPerSecond],
    ['memory_bytes', "The host memory of the job's processes on all nodes.", job => job.resources?.memoryBytes],
    ['disk_bytes', "The size of the job's folders on the nodes that run it.", job => job.resources?.diskBytes],
    ['gpu_memory_bytes', "The memory in use on the job's GPUs.", job => job.resources?.gpuMemoryBytes],
    ['gpu_utilization_ratio', "The mean share of the time in which the job's GPUs compute.", job => job.resources?.gpuUtilization],
    ['samples_total', 'The samples that the job has processed.', job => job.samples],
    ['device_seconds_total', 'The device time that the job has used.', job => job.deviceSeconds],
    ['preemptions_total', 'How often the job had to release its devices.', job => job.preempted]
  ]
  for (const [name, help, value] of jobMetrics) add(`job_${name}`, help, perJob(value))
  const perOwner = (value: (person: PersonUsage) => number) =>
    (status.usage ?? []).map((person): Sample => [{ owner: person.owner }, value(person)])
  add(
    'owner_device_seconds_total',
    "The device time that a person's jobs have used.",
    perOwner(person => person.deviceSeconds)
  )
  add(
    'owner_devices',
    "The number of devices that a person's jobs hold.",
    perOwner(person => person.devices)
  )
  return { type: registry.contentType, text: await registry.metrics() }
}
