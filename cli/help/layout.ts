// What the short forms of the help have in common.
import type { Command } from 'commander'

export const COLUMNS = 80

/** Whether the user has asked for the whole help. Commander shows the help before it refuses unknown flags, so `--all` is not declared. */
export function asksForAll(command: Command): boolean {
  return (command.parent ?? command).args.includes('--all')
}

/** Returns a line with a term, and its summary in a second column. */
export function row(term: string, termColumns: number, summary: string): string {
  return `  ${term.padEnd(termColumns)}  ${summary}`
}
