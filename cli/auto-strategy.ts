import { plain } from '../common/text/index.ts'
import type { MeasureOptions } from '../library/commands.ts'
import { chooseStrategy, withChoice } from '../library/commands.ts'
import type { JobSpec, NodeService } from '../node/service-types.ts'
import type { Context } from './context.ts'

/** Returns the options with which a measurement of the mesh prints its progress. */
export function printingProgress({ output }: Context, signal?: AbortSignal): MeasureOptions {
  return { signal, warn: output.warn, onStatus: message => output.line(plain(message)) }
}

/** Replaces `--strategy auto` with a concrete strategy, and prints the flags that it stands for and why. */
export async function withChosenStrategy(context: Context, service: NodeService, spec: JobSpec, signal: AbortSignal): Promise<JobSpec> {
  if (spec.strategy !== 'auto') return spec
  const { output } = context
  const choice = await chooseStrategy(service, spec, printingProgress(context, signal))
  const flags = Object.entries(choice.options).map(([key, value]) =>
    key === 'codec' ? ` --codec ${value}` : ` --strategy-option ${key}=${value}`
  )
  if (choice.balance) flags.push(' --balance')
  if (choice.exclude !== undefined) flags.push(` --exclude ${plain(choice.exclude.join())}`)
  output.record({ type: 'strategy', ...choice })
  output.line(`chose --strategy ${choice.strategy}${flags.join('')}`)
  for (const reason of choice.reasons) output.line(`  ${plain(reason)}`)
  return withChoice(spec, choice)
}
