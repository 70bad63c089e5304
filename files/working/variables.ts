/** Passes on which environment variables a script has read. python/gradmesh_engine/files/variables.py notes them in the journal. */
import { createHash } from 'node:crypto'
import type { Journal } from '../projects/index.ts'

/** This name says that some code has listed all variables. Those that the job has are then named too. */
export const ALL_VARIABLES = '*'
/** An event names at most this many variables of each kind. */
const MAX_NAMES = 400

/** Each name has the digest of its value in the job, or -1 if the job lacks it. */
export interface VariableReads {
  /** What the user's own code has read. */
  direct: Record<string, number>
  /** What a library has read for it, or what was only part of a listing. */
  indirect: Record<string, number>
}

/** Returns 16 bits, which tell two values apart but cannot confirm the guess of a secret. */
export function digestOfVariable(name: string, value: string): number {
  return createHash('sha256').update(`${name}=${value}`).digest().readUInt16BE()
}

/** Calls `report` with the new variables whenever the journal has been read. */
export function reportVariables(journal: Journal, report: (variables: VariableReads) => void): void {
  let reported = { direct: 0, indirect: 0 }
  journal.onRead = () => {
    const { variables, indirectVariables } = journal
    if (variables.size === reported.direct && indirectVariables.size === reported.indirect) return
    const direct = Object.fromEntries([...variables].slice(reported.direct).slice(0, MAX_NAMES))
    const indirect = Object.fromEntries([...indirectVariables].slice(reported.indirect).slice(0, MAX_NAMES))
    reported = { direct: variables.size, indirect: indirectVariables.size }
    report({ direct, indirect })
  }
}

/** Returns the event of a job's log that has a report. */
export function variablesEvent(variables: VariableReads, node: string) {
  return { type: 'log', level: 'debug', message: 'the script has read environment variables', node, variables } as const
}
