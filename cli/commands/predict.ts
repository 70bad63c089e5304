import { existsSync } from 'node:fs'
import { join } from 'node:path'
import type { Command } from 'commander'
import { InvalidParametersError } from '../../common/index.ts'
import { percent, plain, significant } from '../../common/text/index.ts'
import type { Interpretation } from '../../inference/index.ts'
import type { Context } from '../context.ts'
import { findNode } from '../control/discover.ts'
import {
  hasDataFlags,
  type InferenceFlags,
  inferenceCommand,
  OUT_HELP,
  outputPath,
  runInference,
  showWritten,
  withModelPaths
} from '../inference-run.ts'
import { text } from '../options.ts'
import { ownPythonForRun } from '../python.ts'

/** For a single file, this many classes are printed. */
const SHOWN_CLASSES = 3

export function predictCommand(context: Context): Command {
  return inferenceCommand('predict', "write a trained model's predictions for a dataset, or print them for single files")
    .argument('[files...]', 'single files, such as images, which are predicted on this machine instead of --data')
    .option('--out <file>', OUT_HELP)
    .list('--keep <column>', 'copy a column of the data, such as a key, to the output; may be repeated', text)
    .action(async (model: string, files: string[], flags: InferenceFlags) => {
      if (files.length > 0) return await predictSingleFiles(context, model, files, flags)
      const out = flags.detach ? '' : outputPath(context, flags.out)
      await runInference(context, 'predict', model, flags, async ({ runPredict }, service, options) =>
        showWritten(context, 'predictions', await runPredict(service, { ...options, out }))
      )
    })
}

async function predictSingleFiles(context: Context, given: string, files: string[], flags: InferenceFlags): Promise<void> {
  if (flags.data !== undefined || flags.split !== undefined || flags.detach || hasDataFlags(flags)) {
    throw new InvalidParametersError(`'${files[0]}' is a single file, which cannot be combined with --data, its flags, --split or --detach`)
  }
  const { output, cwd } = context
  const { cellOf, checkNotInput, predictFiles, withModelFile, writeOutput } = await import('../../inference/index.ts')
  await withModelPaths(context, given, flags, async ({ model, weights, requirements }, signal) => {
    const node = existsSync(model) ? undefined : await findNode({ base: context.stateBase, node: flags.node, signal })
    await withModelFile(node?.client, model, async path => {
      const { loss, keep, shard, pipeline } = flags
      const python = flags.python ?? (await ownPythonForRun(context, path))
      const packages = { requirements, environments: join(context.stateBase, 'environments') }
      const batches = predictFiles(path, files, {
        weights,
        loss,
        python,
        ...packages,
        keep,
        shard,
        pipeline,
        cwd,
        signal,
        onWarning: output.warn
      })
      if (flags.out !== undefined) {
        const out = outputPath(context, flags.out)
        for (const file of files) checkNotInput(out, outputPath(context, file))
        return showWritten(context, 'predictions', { out, ...(await writeOutput(out, batches, { signal })) })
      }
      for await (const { count, columns, interpretation } of batches) {
        for (let row = 0; row < count; row++) {
          const cellsOf = (some: typeof columns) => Object.fromEntries(some.map(column => [column.name, cellOf(column, row)]))
          const { id, prediction, scores } = cellsOf(columns)
          const kept = cellsOf(columns.filter(column => column.isKept))
          output.record({ type: 'prediction', id, prediction, scores, ...(keep && { kept }) })
          const others = Object.entries(kept).flatMap(([name, value]) => (name === 'id' ? [] : [` ${name}=${value ?? ''}`]))
          output.line(plain(`${id}${others.join('')}: ${describe(prediction, scores as number[], interpretation)}`))
        }
      }
    })
  })
}

function describe(prediction: unknown, scores: number[], { kind, loss, classNames }: Interpretation): string {
  // Four digits would hide the changes of a large value, such as an air pressure.
  if (kind === 'regression') return scores.map(score => (Math.abs(score) < 100 ? significant(score) : score.toPrecision(6))).join(', ')
  if (kind === 'multi-label' && classNames?.length === scores.length) {
    return classNames.flatMap((name, i) => (scores[i]! > 0.5 ? [`${name} (${percent(scores[i]!, 1)})`] : [])).join(', ') || 'no class'
  }
  if (Array.isArray(prediction) || ['mse', 'l1', 'huber'].includes(loss)) return [prediction].flat().join(' ')
  const ranked = [...scores.keys()].sort((a, b) => scores[b]! - scores[a]!).slice(0, SHOWN_CLASSES)
  return ranked.map(index => `${classNames?.[index] ?? index} (${percent(scores[index]!, 1)})`).join(', ')
}
