import type { ImportResult } from '../actors/index.ts'

/** A warning names this many examples. */
const MAX_EXAMPLES = 3

const EXPLANATIONS = {
  kept: 'already existed with other content, which was kept; pass --replace to overwrite it',
  withoutCode: 'could not be stored or started without code; deploy or register the actors, and repeat this command'
}

type Reason = keyof typeof EXPLANATIONS

/** Counts what an import or a restore has left out. */
export class Omissions {
  readonly counts: Record<Reason, number> = { kept: 0, withoutCode: 0 }
  readonly #examples: Record<Reason, string[]> = { kept: [], withoutCode: [] }

  add(result: Pick<ImportResult, Reason>): void {
    for (const reason of Object.keys(EXPLANATIONS) as Reason[]) {
      this.counts[reason] += result[reason].length
      // The addresses arrive in the order in which their nodes have answered.
      this.#examples[reason] = [...this.#examples[reason], ...result[reason]].sort().slice(0, MAX_EXAMPLES)
    }
  }

  warnings(): string[] {
    return (Object.keys(EXPLANATIONS) as Reason[]).flatMap(reason => {
      const more = this.counts[reason] > MAX_EXAMPLES ? ` and ${this.counts[reason] - MAX_EXAMPLES} more` : ''
      return this.counts[reason] === 0 ? [] : [`${this.#examples[reason].join(', ')}${more} ${EXPLANATIONS[reason]}`]
    })
  }
}
