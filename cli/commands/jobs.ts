import type { Command } from 'commander'
import { InvalidParametersError } from '../../common/index.ts'
import { integer } from '../../common/options/index.ts'
import { isFinal, type JobState, type JobStatus } from '../../node/service-types.ts'
import type { Context } from '../context.ts'
import { flag, nodeCommand, text } from '../options.ts'
import { describeProgram, jobTable } from '../terminal/job-table.ts'

const ALL_STATES: JobState[] = ['waiting', 'starting', 'running', 'paused', 'stopping', 'done', 'failed', 'stopped', 'skipped']
/** The states that each word of `--state` stands for. */
const STATES = new Map<string, JobState[]>([
  ...ALL_STATES.map((state): [string, JobState[]] => [state, [state]]),
  ['active', ALL_STATES.filter(state => !isFinal(state))],
  ['ended', ALL_STATES.filter(isFinal)]
])

interface JobsFlags {
  node?: string
  state?: JobState[]
  owner?: string
  last?: number
}

export function jobsCommand(context: Context): Command {
  return nodeCommand('jobs', 'list the jobs in the mesh, their results, and what each one is waiting for')
    .argument('[word...]', 'list only the jobs that have each of these in their id, name, model, data, script or arguments')
    .addOption(flag('--state <states>', 'list only the jobs in these states, such as running,waiting, or active or ended', parseStates))
    .flag('--owner <name>', 'list only the jobs of this person', text)
    .flag('--last <n>', 'list only the latest n of those jobs', integer(1, 1_000_000))
    .action(async (words: string[], flags: JobsFlags) => {
      const { output, mesh } = context
      const { client } = await context.node(flags.node)
      const all = await client.jobs()
      const jobs = all.filter(job => isSelected(job, words, flags)).slice(-(flags.last ?? all.length))
      for (const job of jobs) output.record({ type: 'job', ...job })
      if (jobs.length > 0) output.lines(jobTable(jobs, output.columns))
      else output.line(all.length === 0 ? `no jobs; submit one with ${mesh} train` : `no job matches; ${mesh} jobs lists all of them`)
    })
}

function parseStates(name: string, value: string, before: JobState[] = []): JobState[] {
  const states = value.split(',').flatMap(word => {
    const meant = STATES.get(word.trim())
    if (meant !== undefined) return meant
    throw new InvalidParametersError(`${name} takes ${[...STATES.keys()].join(', ')}, but not '${word}'`)
  })
  return [...before, ...states]
}

function isSelected(job: JobStatus, words: string[], { state, owner }: JobsFlags): boolean {
  if (state?.includes(job.state) === false || (owner !== undefined && job.owner !== owner)) return false
  const searched = [job.job, job.spec.name, describeProgram(job)].join('\n').toLowerCase()
  return words.every(word => searched.includes(word.toLowerCase()))
}
