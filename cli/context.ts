import type { EmbeddedNode, NodeService, RunningNode, StartEmbeddedOptions, StartNodeOptions } from '../node/service-types.ts'
import { CLIENT_VARIABLES } from '../web/client/index.ts'
import type { FoundNode } from './control/discover.ts'
import { usersPython } from './python.ts'
import type { Output, Sink } from './terminal/output.ts'

/** The part of an in-process node that the commands use. */
export type LocalNode = NodeService & Pick<RunningNode, 'stateDir' | 'taken' | 'founded' | 'warnings' | 'closed'>

export type LocalMesh = LocalNode & Pick<EmbeddedNode, 'keepFiles'>

/** The commands' interface to the process and the machine. Tests provide their own. */
export interface World {
  /** Opens standard input. */
  stdin?(): NodeJS.ReadableStream
  stdout: Sink
  stderr: Sink
  env: NodeJS.ProcessEnv
  /** The base of relative paths on the command line. */
  cwd: string
  /** Returns monotonic time in milliseconds. */
  now(): number
  /** Returns the wall-clock time, for folder names and records. */
  date(): Date
  /** Calls `handler` each time a signal asks this process to stop. @returns a function that removes the handler */
  onInterrupt(handler: (signal: NodeJS.Signals) => void): () => void
  /** The program and the arguments that would start this process again. */
  commandLine?: string[]
  /** Tells the waiting `mesh join --detach` that the node runs. Only the background process has it. */
  reportReady?(stateDir: string): void
  startNode(options: StartNodeOptions): Promise<LocalNode>
  startEmbedded(options: StartEmbeddedOptions): Promise<LocalMesh>
}

/** The state that all subcommands share. */
export interface Context extends World {
  /** The arguments of this command, as the user has typed them. */
  args: string[]
  output: Output
  exitCode: number
  /** What the user types to run this command, for messages that suggest another command. */
  mesh: string
  /** The folder that contains the state folders of this user's nodes. */
  stateBase: string
  /**
   * Connects to the node named by `--node`, or else to the first one that responds.
   *
   * @param options.job - prefer the first node that knows this job
   * @param options.embedded - also consider the embedded node of a running `mesh train`, after all others; true by default
   * @throws NotFoundError if no such node is running
   */
  node(name?: string, options?: { job?: string; embedded?: boolean }): Promise<FoundNode>
}

/** Returns what `prepareRun` needs for a new run. */
export function runContext(context: Context) {
  const { cwd, output } = context
  const { env, shell } = variablesOf(context)
  const pythonOf = (given?: string) => (shell === null ? undefined : usersPython({ cwd, env: shell }, given))
  return { cwd, env, shell, pythonOf, date: () => context.date(), warn: output.warn, async readyToResume() {} }
}

/** If the command runs for the Python client, that client's process takes the place of the shell. Only a local client sends its variables. */
function variablesOf({ env }: Context): { env: NodeJS.ProcessEnv; shell: NodeJS.ProcessEnv | null } {
  if (env[CLIENT_VARIABLES] === undefined) return { env, shell: env }
  const own = Object.entries(env).filter(([name]) => name.startsWith(CLIENT_VARIABLES) && name !== CLIENT_VARIABLES)
  const shell = Object.fromEntries(own.map(([name, value]) => [name.slice(CLIENT_VARIABLES.length), value]))
  return { env: { ...env, ...shell }, shell: own.length === 0 ? null : shell }
}
