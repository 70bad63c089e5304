import type { Command } from 'commander'
import { plain } from '../../common/text/index.ts'
import type { Context } from '../context.ts'
import type { Finding } from '../doctor/index.ts'
import { subcommand } from '../options.ts'

const marks = { ok: ['green', '✓'], lacks: ['yellow', '–'], broken: ['red', '✗'] } as const

export function doctorCommand(context: Context): Command {
  return subcommand('doctor', 'check this machine and suggest a fix for each problem; exits with 1 if it cannot train at all')
    .option('--gpu', 'instead, train two small models on each GPU and compare with the CPU; exits with 1 if there is no GPU or one fails')
    .action(async ({ gpu }: { gpu?: boolean }) => {
      const { checkGpuTraining, checks, thisMachine } = await import('../doctor/index.ts')
      const machine = await thisMachine(context.stateBase)
      if (gpu) for await (const finding of checkGpuTraining(machine)) printFinding(context, finding)
      else for (const check of checks) for (const finding of await check(machine)) printFinding(context, finding)
    })
}

function printFinding(context: Context, finding: Finding): void {
  const { output } = context
  const [colour, mark] = marks[finding.standing]
  output.record({ type: 'check', ...finding })
  output.line(`${output.style(colour, mark)} ${finding.check}: ${plain(finding.message)}`)
  for (const detail of finding.details ?? []) output.line(`    ${plain(detail)}`)
  if (finding.mend !== undefined) output.line(`    ${output.style('bold', finding.mend)}`)
  if (finding.standing === 'broken') context.exitCode = 1
}
