// `mesh compare RUN RUN…`, which trains nothing.
import { join, resolve } from 'node:path'
import { InvalidParametersError } from '../common/index.ts'
import { dashed } from '../common/options/index.ts'
import { plain, table } from '../common/text/index.ts'
import { finished } from '../experiments/compare/compare.ts'
import { RunFolders } from '../web/server.ts'
import type { Context } from './context.ts'
import { type DirectionFlags, directionOf } from './direction-flags.ts'
import { FIGURE_FLAGS, type FigureFlags, figureChoiceOf } from './figure-flags.ts'
import { nodeLogger } from './terminal/logger.ts'

interface RunFlags extends DirectionFlags, FigureFlags {
  score?: string
  target?: number
  out?: string
}

const FLAGS = ['score', 'higherIsBetter', 'lowerIsBetter', 'target', 'out', 'json', ...FIGURE_FLAGS]

export async function compareRuns({ cwd, output }: Context, paths: string[], flags: RunFlags): Promise<void> {
  for (const [key, value] of Object.entries(flags)) {
    if (value === undefined || FLAGS.includes(key)) continue
    const flag = `--${value === false ? 'no-' : ''}${dashed(key)}`
    throw new InvalidParametersError(
      `${flag} does not apply to finished runs, which take --score, its direction, --target, --out and the flags of the figure`
    )
  }
  const absolute = paths.map(path => resolve(cwd, path))
  const folders = await RunFolders.open(absolute, nodeLogger(output, 'warn'))
  const runs = []
  for (const status of await folders.jobs()) runs.push(await finished.summarizeRun(status, folders.follow(status.job)))
  if (runs.length === 0) throw new InvalidParametersError(`no run in ${paths.join(', ')} can be read; give the --out folders of mesh train`)
  const comparison = finished.compareFinished(runs, { name: flags.score, higherIsBetter: directionOf(flags), target: flags.target })
  const out = resolve(cwd, flags.out ?? join('runs', 'compare-finished'))
  const { path, reading } = await finished.writeFinishedReport(comparison, out, figureChoiceOf(flags))

  for (const warning of comparison.warnings) output.warn(warning)
  const labels = new Map(comparison.groups.flatMap(({ label, runs }) => runs.map(run => [run.name, label])))
  for (const { name, spec, state, final, timeToTarget, time, samples, bytes, trainers } of comparison.runs) {
    output.record({
      type: 'run',
      run: name,
      label: labels.get(name),
      strategy: spec.strategy,
      state,
      score: final,
      timeToTarget,
      time,
      samples,
      bytes,
      trainers
    })
  }
  for (const { head, rows } of [finished.trainerTable(comparison), finished.runTable(comparison)]) {
    const cells = rows.map(row => row.map(plain))
    output.lines([...table(head.map(plain), cells, { columns: output.columns }), ''])
  }
  output.record({ type: 'report', path, target: comparison.target, reading })
  for (const line of reading.split('\n')) output.line(plain(line))
  output.line(`report ${path}`)
}
