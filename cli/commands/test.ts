import type { Command } from 'commander'
import { integer } from '../../common/options/index.ts'
import type { TestReport } from '../../inference/types.ts'
import type { Context } from '../context.ts'
import { type InferenceFlags, inferenceCommand, runInference } from '../inference-run.ts'
import { reportLines } from '../terminal/test-report.ts'

export function testCommand(context: Context): Command {
  return inferenceCommand('test', 'evaluate a trained model: loss, accuracy, precision, recall, confusion matrix, or regression errors')
    .flag('--top-k <k>', 'report how often the label is among the k highest scores (default: 5)', integer(1))
    .action((model: string, flags: InferenceFlags) =>
      runInference(context, 'test', model, flags, async ({ runTest }, service, options) =>
        showReport(context, await runTest(service, options))
      )
    )
}

export function showReport({ output }: Context, report: TestReport & { job: string }): void {
  output.endLive()
  output.record({ type: 'test', ...report })
  output.lines(reportLines(report, output.columns))
}
