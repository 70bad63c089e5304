// The completed runs of an unfinished study, in a file that can be committed, so that another clone continues from them.
import { appendFileSync, existsSync, mkdirSync, readFileSync, rmSync, truncateSync, writeFileSync } from 'node:fs'
import { dirname, join } from 'node:path'
import type { RunResult } from '../../experiments/index.ts'

export const JOURNAL_FILE = 'progress.jsonl'

const resultFile = (out: string, id: string): string => join(out, 'runs', id, 'result.json')

export function recordRun(journal: string, out: string, id: string): void {
  appendFileSync(journal, readFileSync(resultFile(out, id)))
}

/** Replaces the runs in a comparison's output folder with those of the journal, and returns them. */
export function restoreRuns(journal: string, out: string): RunResult[] {
  rmSync(join(out, 'runs'), { recursive: true, force: true })
  if (!existsSync(journal)) return []
  // An interruption may have cut the last line short.
  const lines = readFileSync(journal, 'utf8').split('\n').slice(0, -1)
  truncateSync(journal, readFileSync(journal).lastIndexOf('\n') + 1)
  return lines.map(line => {
    const result: RunResult = JSON.parse(line)
    const path = resultFile(out, result.spec.id)
    mkdirSync(dirname(path), { recursive: true })
    writeFileSync(path, line)
    return result
  })
}
