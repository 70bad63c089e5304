// Runs `mesh` commands for HTTP clients, which thereby get exactly the command's flags, defaults and messages. Each command is a child
// process, so that checking a model or writing results never blocks the event loop of a node.
import { type SpawnOptions, spawn } from 'node:child_process'
import { once } from 'node:events'
import { statSync } from 'node:fs'
import { createRequire } from 'node:module'
import { dirname, join } from 'node:path'
import { createInterface } from 'node:readline'
import { PassThrough, type Readable } from 'node:stream'
import { Hono } from 'hono'
import { fromWireError, GradmeshError, InvalidParametersError, NotFoundError, OverloadedError, type WireError } from '../../common/index.ts'
import { OWN_PYTHON_VARIABLE } from '../../training/names/pytorch.ts'
import type { CommandName, CommandRequest } from '../api-types.ts'
import { type Env, jsonBody } from '../http.ts'
import { CLIENT_VARIABLES, OWNER_VARIABLE } from '../protocol.ts'
import { sendLines, started } from '../streams.ts'

const COMMANDS: CommandName[] = ['train', 'test', 'predict', 'features', 'fetch', 'export']
/** Flags that choose the node or the output format, which the server does itself. A configuration file could set them too. */
const RESERVED_FLAGS = ['node', 'embedded', 'engine-module', 'python', 'config', 'json', 'help', 'version']
const MAX_RUNNING = 64

interface CommandRecord {
  type: string
  [key: string]: unknown
}

/** @param socketFolder - returns the folder of the control socket that commands connect to */
export function commandRoutes(socketFolder: () => Promise<string>): Hono<Env> {
  let running = 0
  return new Hono<Env>().post('/commands/:name', async c => {
    const name = c.req.param('name') as CommandName
    if (!COMMANDS.includes(name)) throw new NotFoundError(`there is no command '${name.slice(0, 100)}'; use one of ${COMMANDS.join(', ')}`)
    const request = await jsonBody<CommandRequest>(c)
    const args = commandLine(request)
    const ofClient = clientVariables(request)
    const { cwd } = request
    if (cwd !== undefined && !(typeof cwd === 'string' && statSync(cwd, { throwIfNoEntry: false })?.isDirectory()))
      throw new InvalidParametersError(`"cwd" must be a folder on the server, not ${JSON.stringify(cwd)}`)
    if (running >= MAX_RUNNING) throw new OverloadedError(`${MAX_RUNNING} commands are running already; try again when one has ended`)
    running++
    try {
      const node = name === 'export' ? [] : [`--node=${await socketFolder()}`]
      const { caller, signal } = c.var
      const owner = caller === undefined ? {} : { [OWNER_VARIABLE]: caller.name }
      // A command with an interpreter of its own would run a client's Python on a node that was started without --python.
      const env = { ...process.env, ...ofClient, [OWN_PYTHON_VARIABLE]: undefined, ...owner }
      return await sendLines(c, await started(runCommand([name, '--json', ...node, ...args], { cwd, env, signal })))
    } finally {
      running--
    }
  })
}

/** Returns the client's variables with a prefix, so that none of them has an effect on the command. @throws InvalidParametersError */
function clientVariables({ environment = {} }: CommandRequest): Record<string, string> {
  const isValid = ([name, value]: [string, unknown]) => /^[A-Za-z_]\w*$/.test(name) && typeof value === 'string' && !value.includes('\0')
  if (typeof environment !== 'object' || environment === null || !Object.entries(environment).every(isValid))
    throw new InvalidParametersError('"environment" must be an object with the names of variables and their values as strings')
  const prefixed = Object.entries(environment).map(([name, value]) => [CLIENT_VARIABLES + name, value])
  return { [CLIENT_VARIABLES]: '1', ...Object.fromEntries(prefixed) }
}

/** Converts a request to flags and arguments. @throws InvalidParametersError */
export function commandLine({ arguments: positional = [], options = {}, cwd: _, environment: __, ...rest }: CommandRequest): string[] {
  const [unknown] = Object.keys(rest)
  if (unknown !== undefined) throw new InvalidParametersError(`the request has the unknown key "${unknown}"; put flags under "options"`)
  if (!Array.isArray(positional) || positional.some(value => typeof value !== 'string'))
    throw new InvalidParametersError('"arguments" must be an array of strings')
  if (typeof options !== 'object' || options === null || Array.isArray(options))
    throw new InvalidParametersError('"options" must be an object')
  const flags = Object.entries(options).flatMap(([key, value]) => {
    const flag = key.replaceAll('_', '-').replace(/[A-Z]/g, letter => `-${letter.toLowerCase()}`)
    if (!/^[a-z][a-z0-9-]*$/.test(flag) || RESERVED_FLAGS.includes(flag))
      throw new InvalidParametersError(`the option "${key.slice(0, 100)}" cannot be set through the HTTP API`)
    const text = (item: unknown): string => {
      if (typeof item === 'object') throw new InvalidParametersError(`the option "${key}" may contain only strings, numbers and booleans`)
      return String(item)
    }
    if (value === true) return [`--${flag}`]
    if (value === false || value === null) return []
    if (typeof value !== 'object') return [`--${flag}=${value}`]
    const values = Array.isArray(value) ? value.map(text) : Object.entries(value).map(([name, item]) => `${name}=${text(item)}`)
    return values.map(item => `--${flag}=${item}`)
  })
  // The separator keeps an argument that begins with a dash from being read as a flag.
  return [...flags, '--', ...positional]
}

/** Yields a command's records and then its exit code. @throws the command's error if it fails before it prints a result */
async function* runCommand(args: string[], options: Pick<SpawnOptions, 'cwd' | 'env' | 'signal'>): AsyncGenerator<CommandRecord> {
  const launcher = join(dirname(createRequire(import.meta.url).resolve('gradmesh/package.json')), 'cli', 'launcher.mjs')
  const child = spawn(process.execPath, [launcher, ...args], { ...options, stdio: ['ignore', 'pipe', 'pipe'], killSignal: 'SIGINT' })
  const lines = new PassThrough({ objectMode: true })
  const forward = (input: Readable, isStdout: boolean) => createInterface({ input }).on('line', line => lines.write({ line, isStdout }))
  forward(child.stdout, true)
  forward(child.stderr, false)
  let code = 1
  once(child, 'close').then(
    ([status]) => {
      code = status ?? 1
      lines.end()
    },
    error => lines.destroy(error)
  )
  /** Warnings wait for the first result, because an early failure is reported by the status code instead. */
  let held: CommandRecord[] | undefined = []
  let failure: WireError | undefined
  let lastText = ''
  for await (const { line, isStdout } of lines) {
    const record = parseRecord(line)
    if (record === undefined) lastText = `${lastText} ${line.trim()}`.slice(-500)
    else if (record.type === 'error') failure = record as unknown as WireError
    else if (held !== undefined && !isStdout) held.push(record)
    else {
      yield* held ?? []
      held = undefined
      yield record
    }
  }
  if (held !== undefined && code !== 0)
    throw failure === undefined ? new GradmeshError(`mesh ${args[0]} ended with code ${code}:${lastText}`) : fromWireError(failure)
  yield* held ?? []
  if (failure !== undefined) yield { type: 'error', error: { name: failure.name, message: failure.message, retryable: failure.retryable } }
  yield { type: 'exit', code }
}

function parseRecord(line: string): CommandRecord | undefined {
  try {
    const record = JSON.parse(line)
    return typeof record.type === 'string' ? record : undefined
  } catch {
    // Native libraries and crashes print plain text, which the caller keeps for its error message.
    return undefined
  }
}
