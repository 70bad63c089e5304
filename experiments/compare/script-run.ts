import { appendFileSync, rmSync } from 'node:fs'
import { dirname } from 'node:path'
import { OpenedScript } from '../../actors/training/simulation.ts'
import { makeFolder } from '../../mesh/state/index.ts'
import { type SimulationInit, scriptWorkload, strategyNamed } from '../simulator/index.ts'
import { LoggedSeries } from './scores.ts'
import { scriptJobOf } from './script.ts'
import type { RunResult, RunSpec } from './types.ts'

/** The part of a simulation that depends on what it trains. */
export interface Training {
  init: Pick<SimulationInit, 'workload' | 'batch' | 'budget' | 'onLogged'>
  /** Returns further fields of the result, after the run. */
  result?(): Partial<RunResult>
}

/** Starts the script of a simulated run. @param options.log - the path of the file for what the script prints */
export async function scriptTraining(spec: RunSpec, options: { python: string; log: string; signal?: AbortSignal }): Promise<Training> {
  const { python, signal } = options
  makeFolder(dirname(options.log))
  rmSync(options.log, { force: true })
  const log = (_level: string, lines: string[]) => appendFileSync(options.log, `${lines.join('\n')}\n`)
  const script = await OpenedScript.open({ spec: scriptJobOf(spec), python, log, signal })
  const workload = scriptWorkload({ script, strategy: strategyNamed(spec.strategy), hasChurn: spec.churn !== undefined })
  const series = new LoggedSeries()
  return {
    init: { workload, batch: spec.batch, budget: script.samples, onLogged: (values, position) => series.add(values, position) },
    result: () => ({ logged: series.result(spec.evaluations), reportedScore: script.score })
  }
}
