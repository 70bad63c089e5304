// Splits a script's command line into named values. The script's own parser is not at hand, so this follows argparse and Hydra.
import type { JobStatus } from '../../api-types.ts'

/** The name of the words that belong to no flag. */
const POSITIONAL = 'arguments'
const REPEAT_SEPARATOR = ', '
const FLAG = /^(--[^\s=]+|-[a-z][^\s=]*)(?:=(.*))?$/is
const ASSIGNMENT = /^\+{0,2}([a-z_][\w./@-]*)=(.*)$/is

/** Returns the arguments of a script of `mesh train` or `mesh run`. */
export function argumentsOf({ spec }: JobStatus): Map<string, string> {
  return parseArguments(spec.scriptArgs ?? (spec as { args?: string[] }).args ?? [])
}

/** Returns the values by names such as `--lr` and `model.depth`. A flag without a value is `true`, and a repeated one lists its values. */
export function parseArguments(words: string[]): Map<string, string> {
  const end = words.includes('--') ? words.indexOf('--') : words.length
  const named: { name: string; values: string[] }[] = []
  const positional: string[] = []
  /** The list that takes the next plain word. */
  let open = positional
  for (const word of words.slice(0, end)) {
    const awaitsValue = open !== positional && open.length === 0
    const match = FLAG.exec(word) ?? (awaitsValue ? null : ASSIGNMENT.exec(word))
    if (match === null) {
      open.push(word)
      continue
    }
    const [, name, value] = match
    const values = value === undefined ? [] : [value]
    named.push({ name, values })
    open = value === undefined ? values : positional
  }
  positional.push(...words.slice(end + 1))
  if (positional.length > 0) named.unshift({ name: POSITIONAL, values: positional })
  const parsed = new Map<string, string>()
  for (const { name, values } of named) {
    const text = values.length === 0 ? 'true' : values.join(' ')
    parsed.set(name, parsed.has(name) ? parsed.get(name) + REPEAT_SEPARATOR + text : text)
  }
  return parsed
}

/** Returns a number if the text is one, so that 3e-4 comes before 0.001. Of a repeated flag, the last value counts. */
export function sortKeyOf(text: string | undefined): string | number | undefined {
  const last = text?.split(REPEAT_SEPARATOR).at(-1)?.trim()
  return last && Number.isFinite(Number(last)) ? Number(last) : text
}
