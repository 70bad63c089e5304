import { appendFileSync, rmSync } from 'node:fs'
import { dirname } from 'node:path'
import { makeFolder } from '../../mesh/state/index.ts'
import { OpenedScript } from '../../training/simulation.ts'
import { type SimulationInit, scriptWorkload, strategyNamed } from '../simulator/index.ts'
import { LoggedSeries } from './scores.ts'
import { optionsForSteps, scriptJobOf } from './script.ts'
import { openedFilesOf } from './script-files.ts'
import type { RunResult, RunSpec } from './types.ts'

/** The part of a simulation that depends on what it trains. */
export interface Training {
  init: Pick<SimulationInit, 'workload' | 'options' | 'overlap' | 'budget' | 'onLogged'>
  /** Returns further fields of the result, after the run. */
  result?(): Promise<Partial<RunResult>>
}

/** Starts the script of a simulated run. @param options.log - the path of the file for what the script prints */
export async function scriptTraining(spec: RunSpec, options: { python: string; log: string; signal?: AbortSignal }): Promise<Training> {
  const { python, signal } = options
  makeFolder(dirname(options.log))
  rmSync(options.log, { force: true })
  const warnings = new Set<string>()
  const log = (level: string, lines: string[]) => {
    if (level === 'warn') warnings.add(lines.join(' '))
    appendFileSync(options.log, `${lines.join('\n')}\n`)
  }
  const began = Date.now()
  const script = await OpenedScript.open({ spec: scriptJobOf(spec), python, log, signal })
  const workload = scriptWorkload({ script, strategy: strategyNamed(spec.strategy), hasChurn: spec.churn !== undefined })
  const series = new LoggedSeries()
  const fitted = optionsForSteps(spec.model, spec, Math.round((script.samples / script.epochSamples) * script.epochSteps))
  // A node that is one worker exchanges its sum after the backward pass.
  const overlap = spec.workerSize === undefined
  return {
    init: {
      workload,
      options: fitted.options,
      overlap,
      budget: script.samples,
      onLogged: (values, position) => series.add(values, position)
    },
    result: async () => ({
      opened: openedFilesOf(spec, await script.openedFiles(), began),
      logged: series.result(spec.evaluations),
      reportedScore: script.score,
      warnings: [...script.warnings, ...fitted.warnings, ...warnings]
    })
  }
}
