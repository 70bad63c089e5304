import { targetText } from '../target.ts'
import type { Experiment } from '../types.ts'

/** The number of items that a sentence of a finding names. */
export const MAX_NAMED = 3

/** Joins items into an English list. It separates them with semicolons if there is a comma outside their parentheses. */
export function list(items: readonly string[]): string {
  if (items.length < 2) return items.join('')
  const commas = items.length > 2 && items.some(item => item.replace(/\(.*\)$/, '').includes(','))
  return `${items.slice(0, -1).join(commas ? '; ' : ', ')}${commas ? ';' : ''} and ${items.at(-1)}`
}

/** Like {@link list}, but it only counts the items after the first few. */
export function shortList(items: readonly string[]): string {
  return list(items.length <= MAX_NAMED + 1 ? items : [...items.slice(0, MAX_NAMED), `${items.length - MAX_NAMED} others`])
}

/** Returns a sentence whose subject is a list, or an empty string if the list is empty. */
export function sentence(subjects: readonly string[], singular: string, plural: string): string {
  return subjects.length === 0 ? '' : `${shortList(subjects)} ${subjects.length === 1 ? singular : plural}.`
}

/** Joins sentences, of which some may be empty. */
export const paragraph = (sentences: readonly string[]): string => sentences.filter(text => text !== '').join(' ')

export const capitalised = (text: string): string => text.charAt(0).toUpperCase() + text.slice(1)

/** Returns `1 run` or `2 runs`. */
export const counted = (n: number, noun: string): string => `${n} ${noun}${n === 1 ? '' : 's'}`

/** Names one of the metrics that an experiment can lead with. */
export function metricName({ target }: Experiment, metric: Experiment['metric']): string {
  if (metric === 'time') return `time to ${targetText(target)}`
  return 'score' in target ? `final ${target.name}` : `final test ${metric}`
}
