// The columns by which runs are compared: their results, their scripts' arguments, and the values that they have logged.
import type { JobStatus, JobValues, LoggedValue, TestReport } from '../../api-types.ts'
import { usePoll } from './client.ts'
import { count, factor, hasOwnLoop, number, percent, programOf } from './format.ts'
import { namesThatDiffer } from './runs.ts'
import { argumentsOf, sortKeyOf } from './script-arguments.ts'
import { type Column, numberColumn } from './table.tsx'

/** The last logged values by job and by name. */
export type LoggedValues = Map<string, Map<string, LoggedValue>>

/** Added to the rank of a column that says little, so that it is among the first to be left out. */
const LOW_INTEREST = 1000

export function useLoggedValues(jobs: JobStatus[]): LoggedValues {
  const { value = [] } = usePoll<JobValues[]>(jobs.some(hasOwnLoop) ? 'values' : undefined, { everyMs: 3000 })
  return new Map(value.map(({ job, values }) => [job, new Map(values.map(logged => [logged.name, logged]))]))
}

/** Returns the losses, the score, the accuracy and the figures of `mesh python`, as far as any of the jobs has them. */
export function resultColumns(jobs: JobStatus[], reports?: Map<string, TestReport | undefined>): Column<JobStatus>[] {
  const columns: Column<JobStatus>[] = [
    // The loss of any other job becomes its test loss at the end.
    numberColumn('Training loss', job => (hasOwnLoop(job) ? job.loss : undefined), number, 'minor'),
    {
      title: 'Score',
      class: 'number',
      sort: job => job.score?.value,
      cell: ({ score }) =>
        score ? (
          <>
            <small>{score.name}</small> {number(score.value)}
          </>
        ) : (
          '–'
        )
    },
    numberColumn('Test loss', job => job.testLoss ?? reports?.get(job.job)?.loss, number, 'minor'),
    numberColumn('Accuracy', job => job.accuracy ?? reports?.get(job.job)?.accuracy, percent),
    numberColumn('Devices', ({ division }) => division && division.devices.length + 1, count, 'minor'),
    numberColumn('Divided work', ({ division }) => (division?.dividedCalls === 0 ? 0 : division?.share), percent),
    numberColumn('Speed', ({ division }) => division?.gain, factor)
  ]
  return columns.filter(({ sort }) => jobs.some(job => sort?.(job) !== undefined))
}

/** Returns a column for each of `names`, which are settings or arguments. */
export function settingColumns(kind: string, names: string[], settings: Map<JobStatus, Map<string, string>>): Column<JobStatus>[] {
  return names.map((name, rank) => ({
    id: `${kind} ${name}`,
    title: name,
    class: 'code setting',
    rank,
    sort: job => sortKeyOf(settings.get(job)?.get(name)),
    cell: job => <span>{settings.get(job)?.get(name) ?? '–'}</span>
  }))
}

/** Returns a column for each argument of `jobs`. Those in which the runs of one script differ among `all` come first. */
export function argumentColumns(jobs: JobStatus[], all: JobStatus[]): Column<JobStatus>[] {
  const parsed = new Map(all.map(job => [job, argumentsOf(job)]))
  const scripts = [...Map.groupBy(all, programOf).values()]
  const differing = new Set(scripts.flatMap(runs => namesThatDiffer(runs.map(job => parsed.get(job)!))))
  const names = [...new Set(jobs.flatMap(job => [...parsed.get(job)!.keys()]))]
  names.sort((a, b) => Number(differing.has(b)) - Number(differing.has(a)))
  return settingColumns('argument', names, parsed).map((column, i) => ({
    ...column,
    rank: differing.has(column.title) ? i : LOW_INTEREST + i
  }))
}

/** Whether a logged value comes from a validation. Hugging Face's Trainer also logs how long each one took. */
export const isResult = (name: string): boolean => /^(val|eval|test)/i.test(name) && !/(runtime|per_second|preparation_time)$/.test(name)

/** Returns a column for each logged value. The results of validations come first. */
export function valueColumns(jobs: JobStatus[], values: LoggedValues): Column<JobStatus>[] {
  const names = [...new Set(jobs.flatMap(({ job }) => [...(values.get(job)?.keys() ?? [])]))]
  names.sort((a, b) => Number(isResult(b)) - Number(isResult(a)))
  return names.map((name, i) => ({
    id: `value ${name}`,
    title: name,
    class: 'number logged',
    rank: jobs.some(({ score }) => score?.name === name) ? LOW_INTEREST + i : i,
    sort: ({ job }) => values.get(job)?.get(name)?.value,
    cell: job => {
      if (hasOwnLoop(job) && job.step > 0 && !values.has(job.job)) return <span title="Not read yet">…</span>
      const logged = values.get(job.job)?.get(name)
      return <span title={logged && `Logged at step ${count(logged.step)}`}>{number(logged?.value)}</span>
    }
  }))
}

/** Keeps the columns whose titles contain any word of a search, and ranks them above all others. */
export function chosenColumns<T>(search: string, columns: Column<T>[]): Column<T>[] {
  const words = search.toLowerCase().match(/[^\s,]+/g)
  if (words === null) return columns
  return columns.filter(({ title }) => words.some(word => title.toLowerCase().includes(word))).map(column => ({ ...column, rank: -1 }))
}
