/**
 * Warns of the variables that a script would have got from the user's shell under plain Python, but does not get in its job.
 *
 * The job reports which variables its script reads, and the command compares them with its own, so nothing of the shell leaves this
 * process. A variable that only a library reads counts if the project names it, as a Hydra configuration does with `${oc.env:LR}`.
 * If the command runs for the Python client, that client's process takes the place of the shell.
 */
import { readFile } from 'node:fs/promises'
import { join } from 'node:path'
import { InvalidParametersError } from '../common/index.ts'
import { ALL_VARIABLES, digestOfVariable, type VariableReads } from '../files/index.ts'
import { type EnvironmentSpec, listProject } from '../files/projects/index.ts'
import type { JobEvent, NodeService } from '../node/service-types.ts'
import { CLIENT_VARIABLES } from '../web/client/index.ts'
import type { Context } from './context.ts'
import { withVariables } from './resume-command.ts'

/** These describe a machine or a session, or a job sets them itself, so `--env` would be the wrong advice. */
const NOT_PASSED = [
  /^(_|HOME|PATH|PWD|OLDPWD|SHELL|SHLVL|HOSTNAME|TMPDIR|TERM|COLUMNS|LINES|DISPLAY|LD_LIBRARY_PATH|VIRTUAL_ENV)$/,
  /^(SSH|XDG|CONDA|GRADMESH)_/,
  /^((LOCAL_|GROUP_)?(RANK|WORLD_SIZE)|MASTER_(ADDR|PORT)|\w+_VISIBLE_DEVICES|(OMP|MKL)_NUM_THREADS)$/,
  /^PYTHON(PATH|HASHSEED|UNBUFFERED|IOENCODING)$/
]
const SOURCE_FILE = /\.(py|ya?ml|toml|json|ini|cfg|gin)$/
const MAX_SOURCE_BYTES = 1e6
/** Captures a word where the name of a variable would be: after a quote, in `$NAME` and `${NAME}`, or after `env:`. */
const MENTION = /(?:["'$]|\$\{|env:)([A-Za-z_]\w*)(?=["'}/,:]|\s*$)/gm
const FAILED_IMPORT = /\b(ModuleNotFoundError|ImportError)\b|[Nn]o module named/

type Command = 'train' | 'run' | 'sweep'

/** Returns the variables of the HTTP client for which this command runs, or undefined if a shell has started it. */
export function variablesOfClient({ env }: Context): NodeJS.ProcessEnv | undefined {
  if (env[CLIENT_VARIABLES] === undefined) return undefined
  const own = Object.entries(env).filter(([name]) => name.startsWith(CLIENT_VARIABLES) && name !== CLIENT_VARIABLES)
  return Object.fromEntries(own.map(([name, value]) => [name.slice(CLIENT_VARIABLES.length), value]))
}

/** One object serves the jobs of a command that run on a node, whose variables are not those of the command. */
export class ShellVariables {
  readonly #context: Context
  readonly #command: Command
  readonly #env: NodeJS.ProcessEnv
  readonly #isClient: boolean
  /** What the warnings call the process that has those variables. */
  readonly #setter: string
  readonly #spec: EnvironmentSpec & { project?: string }
  readonly #args: readonly string[]
  readonly #warned = new Set<string>()
  /** The names that each node has reported. */
  readonly #reported = new Map<string, Set<string>>()
  #mentions: Promise<Set<string>> | undefined

  /** @param args - the script's arguments */
  constructor(context: Context, command: Command, spec: EnvironmentSpec & { project?: string }, args: readonly string[]) {
    const ofClient = variablesOfClient(context)
    this.#context = context
    this.#env = ofClient ?? context.env
    this.#isClient = ofClient !== undefined
    this.#setter = this.#isClient ? 'your process' : 'your shell'
    this.#command = command
    this.#spec = spec
    this.#args = args
  }

  /** Warns if an event of the job shows a further variable that differs from the shell's. */
  readonly observe = async (event: JobEvent): Promise<void> => {
    if (event.type === 'log' && event.variables) await this.#compare(event.node, event.variables)
    else if (event.type === 'log' ? event.level === 'error' : event.type === 'state') this.#explainImport(messageOf(event))
  }

  /** Names the variables that may be why a submission has failed. Its job is gone, and with it what the script has read. */
  async explainFailure(error: unknown): Promise<void> {
    if (!(error instanceof InvalidParametersError) || !/Python raised|\.py: |[Nn]o module named/.test(error.message)) return
    this.#explainImport(error.message)
    await this.#warnOfMentions(error.message)
  }

  /** Looks at what a job has read so far, or at its project if it has not started. */
  async checkDetached(service: NodeService, job: string, signal: AbortSignal): Promise<void> {
    // Only the submission of `mesh train` waits for the script to start.
    if (this.#command === 'train') for await (const event of service.follow(job, { live: false, signal })) await this.observe(event)
    if (this.#reported.size === 0) await this.#warnOfMentions()
  }

  async #compare(node: string, { direct = {}, indirect = {} }: Partial<VariableReads>): Promise<void> {
    const reported = this.#reported.get(node) ?? new Set()
    this.#reported.set(node, reported)
    for (const name of Object.keys({ ...direct, ...indirect })) reported.add(name)
    const differs = (name: string, digests: Record<string, number>): boolean =>
      Object.hasOwn(digests, name) && digests[name] !== digestOfVariable(name, this.#env[name]!)
    const isUnlisted = (name: string): boolean => Object.hasOwn(indirect, ALL_VARIABLES) && !reported.has(name)
    const names: string[] = []
    for (const name of this.#candidates()) {
      if (differs(name, direct) || ((differs(name, indirect) || isUnlisted(name)) && (await this.#isMentioned(name)))) names.push(name)
    }
    const [it, value] = names.length === 1 ? ['it', 'another value'] : ['them', 'other values']
    this.#warn(names, `the script reads ${names.join(' and ')}, which ${this.#setter} sets, but the job lacks ${it} or has ${value}`)
  }

  /** @param text - it may name further variables */
  async #warnOfMentions(text = ''): Promise<void> {
    const inText = mentionsIn(text)
    const names: string[] = []
    for (const name of this.#candidates()) if (inText.includes(name) || (await this.#isMentioned(name))) names.push(name)
    this.#warn(
      names,
      `the script may read ${names.join(' and ')}, which ${this.#setter} sets, but a job has only the variables of its nodes`
    )
  }

  #explainImport(message: string): void {
    const isUnused = this.#env['PYTHONPATH'] && this.#spec.env?.['PYTHONPATH'] === undefined && !this.#warned.has('PYTHONPATH')
    if (isUnused && FAILED_IMPORT.test(message))
      this.#warn(['PYTHONPATH'], `an import has failed, and ${this.#setter} sets PYTHONPATH, but a job has only the variables of its nodes`)
  }

  #warn(names: string[], problem: string): void {
    if (names.length === 0) return
    for (const name of names) this.#warned.add(name)
    this.#context.output.warn(`${problem}; to pass yours, ${this.#remedy(names.length === 1 ? 'it' : 'them')}`)
  }

  #remedy(pronoun: string): string {
    const names = [...this.#warned]
    if (!this.#isClient) return `keep ${pronoun} set and run: ${withVariables(this.#context, this.#command, names)}`
    const list = names.map(name => `"${name}"`).join(', ')
    return this.#spec.env === undefined ? `add env=[${list}] to the call` : `add ${list} to the call's env`
  }

  /** Returns the variables of the shell that could be passed, and of which the user has not been told. */
  #candidates(): string[] {
    const env = this.#env
    const isKnown = (name: string) => this.#warned.has(name) || Object.hasOwn(this.#spec.env ?? {}, name)
    return Object.keys(env)
      .filter(name => env[name] !== undefined && !isKnown(name) && !NOT_PASSED.some(pattern => pattern.test(name)))
      .sort()
  }

  /** Whether the project or an argument has a name, or a prefix of it such as `"TRAIN_"`. */
  async #isMentioned(name: string): Promise<boolean> {
    this.#mentions ??= this.#findMentions()
    const mentions = await this.#mentions
    return mentions.has(name) || [...name.matchAll(/(?<=.)_/g)].some(({ index }) => mentions.has(name.slice(0, index + 1)))
  }

  async #findMentions(): Promise<Set<string>> {
    const { project, share } = this.#spec
    const mentions = new Set(mentionsIn(this.#args.join('\n')))
    // The submission reports a project that cannot be read. That of a resumed run may be gone.
    const entries = project === undefined ? [] : await listProject(project, { shared: share }).catch(() => [])
    for (const { path, type, bytes } of entries) {
      if (type !== 'file' || bytes > MAX_SOURCE_BYTES || !SOURCE_FILE.test(path)) continue
      for (const name of mentionsIn(await readFile(join(project!, path), 'utf8').catch(() => ''))) mentions.add(name)
    }
    return mentions
  }
}

function mentionsIn(text: string): string[] {
  return Array.from(text.matchAll(MENTION), ([, name]) => name!)
}

function messageOf(event: JobEvent): string {
  return ('message' in event && event.message) || ''
}
