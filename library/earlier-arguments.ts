/** Finds the arguments of a resumed run that a command leaves out. The script would use its defaults for them. */

/** The arguments before the first flag, and each flag or `name=value` with the words that follow it. */
interface Parsed {
  leading: string[]
  named: { name: string; words: string[] }[]
}

/** Returns the arguments with those of the earlier run that they lack, or undefined if they lack none. */
export function withOmittedArguments(given: readonly string[], earlier: readonly string[]): string[] | undefined {
  const now = parse(given)
  const before = parse(earlier)
  const omitted = before.named.filter(({ name }) => !now.named.some(other => other.name === name))
  const leading = before.leading.slice(now.leading.length)
  if (omitted.length + leading.length === 0) return undefined
  return [...now.leading, ...leading, ...[...omitted, ...now.named].flatMap(({ words }) => words)]
}

function parse(args: readonly string[]): Parsed {
  const parsed: Parsed = { leading: [], named: [] }
  for (const word of args) {
    // `--no-augment` replaces `--augment`, and Hydra's `++lr=1` replaces `lr=2`.
    const [, flag, key] = /^(?:--?(?:no[-_])?(\p{L}[^=\s]*)|\+*(\p{L}[\w./@-]*)=)/u.exec(word) ?? []
    const name = (flag ?? key)?.replaceAll('_', '-')
    if (name !== undefined) parsed.named.push({ name, words: [word] })
    else (parsed.named.at(-1)?.words ?? parsed.leading).push(word)
  }
  return parsed
}
