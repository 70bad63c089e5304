import { Command, CommanderError } from 'commander'
import { AbortedError, GradmeshError, InvalidParametersError } from '../common/index.ts'
import { version } from '../jobs/version.ts'
import { stateBase } from '../mesh/state/index.ts'
import { calledAs } from './called-as.ts'
import { actorsCommand } from './commands/actors.ts'
import { allowCommand } from './commands/allow.ts'
import { auditCommand } from './commands/audit.ts'
import { backupCommand, restoreCommand } from './commands/backup.ts'
import { callCommand } from './commands/call.ts'
import { cleanCommand } from './commands/clean.ts'
import { compareCommand } from './commands/compare.ts'
import { completionCommand } from './commands/completion.ts'
import { dataCommand } from './commands/data.ts'
import { deployCommand } from './commands/deploy.ts'
import { devCommand } from './commands/dev.ts'
import { doctorCommand } from './commands/doctor.ts'
import { drainCommand } from './commands/drain.ts'
import { envCommand } from './commands/env.ts'
import { eraseCommand } from './commands/erase.ts'
import { exportCommand } from './commands/export.ts'
import { featuresCommand } from './commands/features.ts'
import { fetchCommand } from './commands/fetch.ts'
import { inviteCommand } from './commands/invite.ts'
import { jobsCommand } from './commands/jobs.ts'
import { joinCommand } from './commands/join.ts'
import { keyCommand } from './commands/key.ts'
import { killCommand } from './commands/kill.ts'
import { leaveCommand } from './commands/leave.ts'
import { loginCommand, logoutCommand } from './commands/login.ts'
import { logsCommand } from './commands/logs.ts'
import { modelCommand } from './commands/model.ts'
import { packCommand } from './commands/pack.ts'
import { pinCommand, unpinCommand } from './commands/pin.ts'
import { policyCommand } from './commands/policy.ts'
import { predictCommand } from './commands/predict.ts'
import { psCommand } from './commands/ps.ts'
import { pythonCommand, separatePythonArguments } from './commands/python.ts'
import { recoverCommand } from './commands/recover.ts'
import { retentionCommand } from './commands/retention.ts'
import { revokeCommand } from './commands/revoke.ts'
import { rmCommand } from './commands/rm.ts'
import { runCommand } from './commands/run.ts'
import { serveCommand } from './commands/serve.ts'
import { simulateCommand } from './commands/simulate.ts'
import { stateCommand } from './commands/state.ts'
import { statusCommand } from './commands/status.ts'
import { stopCommand } from './commands/stop.ts'
import { sweepCommand } from './commands/sweep.ts'
import { tasksCommand } from './commands/tasks.ts'
import { testCommand } from './commands/test.ts'
import { tokenCommand } from './commands/token.ts'
import { topCommand } from './commands/top.ts'
import { trainCommand } from './commands/train.ts'
import { uiCommand } from './commands/ui.ts'
import { undeployCommand } from './commands/undeploy.ts'
import { usageCommand } from './commands/usage.ts'
import { verifyCommand } from './commands/verify.ts'
import type { Context, World } from './context.ts'
import { requireNode } from './control/discover.ts'
import { addMeshHelp } from './help/mesh.ts'
import { INTERRUPTED } from './interrupt.ts'
import { Output } from './terminal/output.ts'

/** The commands, under the headings of `mesh --help`. */
const groups = {
  'Common commands:': [joinCommand, pythonCommand, trainCommand, statusCommand, logsCommand, stopCommand],
  'Scripts and jobs:': [runCommand, verifyCommand, jobsCommand, fetchCommand, uiCommand, pinCommand, unpinCommand, rmCommand],
  'Trained models and data:': [testCommand, predictCommand, featuresCommand, serveCommand, exportCommand, dataCommand, modelCommand],
  'Experiments:': [compareCommand, sweepCommand, simulateCommand],
  'Actors:': [
    deployCommand,
    devCommand,
    callCommand,
    tasksCommand,
    actorsCommand,
    psCommand,
    topCommand,
    undeployCommand,
    stateCommand,
    killCommand,
    eraseCommand,
    policyCommand,
    envCommand
  ],
  'People:': [tokenCommand, loginCommand, logoutCommand, usageCommand, auditCommand],
  'Operating a mesh:': [
    doctorCommand,
    inviteCommand,
    keyCommand,
    allowCommand,
    drainCommand,
    leaveCommand,
    revokeCommand,
    recoverCommand,
    retentionCommand,
    cleanCommand,
    backupCommand,
    restoreCommand,
    packCommand,
    completionCommand
  ]
}

/**
 * Runs `mesh ...args`.
 *
 * @returns the exit code: 0 for success, 1 for a failure, 2 for invalid input, 3 for an incomplete verification, 130 after an interrupt
 */
export async function run(args: string[], world: World): Promise<number> {
  const { stdout, stderr, env, now } = world
  const output = new Output({ stdout, stderr, env, now, json: args[0] !== 'python' && args.includes('--json') })
  const base = stateBase(env)
  const mesh = calledAs(env)
  const context: Context = {
    ...world,
    args,
    output,
    exitCode: 0,
    mesh,
    stateBase: base,
    node: (name, options) => requireNode({ ...options, base, node: name, mesh })
  }
  try {
    const root = program(context)
    // The Spark application passes this first, to find a mistyped flag before it asks for executors. The command does not run.
    const onlyChecks = args[0] === '--check-usage'
    if (onlyChecks) {
      root.hook('preAction', () => {
        throw new CommanderError(0, 'gradmesh.checked', '')
      })
    }
    const given = args.slice(Number(onlyChecks))
    await root.parseAsync(given[0] === 'python' ? separatePythonArguments(given, pythonCommand(context)) : given, { from: 'user' })
  } catch (error) {
    if (error instanceof CommanderError) return usageError(error, args, output)
    output.endLive()
    // The user interrupted the command and needs no message about it.
    if (error instanceof AbortedError) return INTERRUPTED
    output.error(error)
    return error instanceof GradmeshError ? error.exitCode : 1
  }
  output.endLive()
  return context.exitCode
}

/** Builds the command tree. scripts/cli-reference.ts generates the reference of the commands from it. */
export function program(context: Context): Command {
  const root = new Command('mesh')
    .description('Run actors and train neural networks on a peer-to-peer mesh with no central driver.')
    .version(version, '-V, --version')
    .helpOption('-h, --help')
  addMeshHelp(root)
  for (const [heading, commands] of Object.entries(groups)) {
    for (const command of commands) root.addCommand(command(context).helpGroup(heading))
  }
  root.commandsGroup('Help:').helpCommand(true)
  for (const command of allCommands(root)) {
    command
      .exitOverride()
      .showSuggestionAfterError()
      .configureOutput({
        writeOut: text => context.stdout.write(text),
        // Commander also throws its error messages, and they are printed from there like any other error.
        writeErr: text => (command.args.length === 0 && text.startsWith('Usage:') ? context.stderr.write(text) : undefined),
        getOutHelpWidth: () => context.stdout.columns ?? 100,
        getErrHelpWidth: () => context.stderr.columns ?? 100,
        getOutHasColors: () => false,
        getErrHasColors: () => false
      })
  }
  return root
}

function usageError(error: CommanderError, args: string[], output: Output): number {
  if (error.exitCode === 0) return 0
  // If no subcommand was given, the help has been printed already.
  if (error.code !== 'commander.help') {
    const message = error.message.replace(/^error: /, '').replace(/\n+/g, ' ')
    const advice = error.code === 'commander.unknownOption' ? adviceForUnknownOption(args) : 'see mesh --help'
    output.error(new InvalidParametersError(`${message}; ${advice}`))
  }
  return 2
}

function adviceForUnknownOption(args: string[]): string {
  if (args[0] === 'python' || (args[0]?.startsWith('-') && args.includes('python')))
    return "put the command's flags between python and the script, and the script's own after it; see mesh python --help"
  const mayBeForScript = args[0] === 'run' || args.some(word => /^([^-].*\.py|-m)$/.test(word))
  return mayBeForScript ? "put a script's own arguments after --, or see mesh --help" : 'see mesh --help'
}

/** Yields `command` and all of its subcommands, depth first. */
export function* allCommands(command: Command): Generator<Command> {
  yield command
  for (const child of command.commands) yield* allCommands(child)
}
