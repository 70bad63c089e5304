import type { Command } from 'commander'
import type { Parser } from '../../common/options/index.ts'
import type { Context } from '../context.ts'
import { type InferenceFlags, inferenceCommand, OUT_HELP, outputPath, runInference, showWritten } from '../inference-run.ts'
import { flag } from '../options.ts'

const names: Parser<string[]> = (_, text, before = []) => [...before, ...text.split(',').map(name => name.trim())]

export function featuresCommand(context: Context): Command {
  return inferenceCommand('features', "write the outputs of a trained model's layers for each sample")
    .addOption(flag('--layers <names>', 'the layers, separated by commas; a wrong name lists the right ones', names).makeOptionMandatory())
    .option('--out <file>', OUT_HELP)
    .action(async (model: string, flags: InferenceFlags & { layers: string[] }) => {
      const out = flags.detach ? '' : outputPath(context, flags.out)
      await runInference(context, 'features', model, flags, async ({ runFeatures }, service, options) =>
        showWritten(context, 'features', await runFeatures(service, { ...options, layers: flags.layers, out }))
      )
    })
}
