import { chmodSync, existsSync, readFileSync, statSync, writeFileSync } from 'node:fs'
import { homedir } from 'node:os'
import { basename, isAbsolute, join, resolve } from 'node:path'
import { InUseError, InvalidParametersError } from '../../common/index.ts'
import { machineIdentity } from './machine.ts'
import { makeFolder } from './make-folder.ts'
import { type KeyValue, Store } from './store.ts'

/** File of a state folder that says which machine made it. */
const MACHINE = 'machine'
/** Nodes that one machine may run under {@link openFirstFree}. */
const MAX_NODES = 256
const DEFAULT_NAME = 'node'

/** An open state folder. */
export interface State {
  /** Absolute path. */
  directory: string
  /** The folder's own name: what this node is called on its machine. */
  name: string
  /** How many times this folder has been opened, this time included: a restart is told from its predecessor by it. */
  boot: number
  kv(namespace: string): KeyValue
  /** Frees the folder for another process. */
  close(): void
}

/** What {@link openFirstFree} answers. */
export interface FirstFree {
  state: State
  /** Names that other processes held, in the order tried; empty for the first node on a machine. */
  taken: string[]
  /** Folders that were passed over because another machine made them: its disk was copied, or is shared. */
  foreign: string[]
}

/** Where the state folders of this user's nodes are: `$XDG_STATE_HOME/gradmesh`. */
export function stateBase(environment: NodeJS.ProcessEnv = process.env): string {
  const home = environment['XDG_STATE_HOME']
  // The XDG specification says that a relative path is to be ignored.
  return join(home && isAbsolute(home) ? home : join(homedir(), '.local', 'state'), 'gradmesh')
}

/**
 * Opens a state folder, which is created (mode 0700) when absent, and locks it until `close` or the end of the process. From then on it is
 * this machine's.
 *
 * @param directory - by default the folder of the first node on this machine
 * @throws InUseError when another process holds it
 * @throws InvalidParametersError when it cannot be created or written
 * @throws MalformedError if a newer release has written it; the folder is not changed then
 */
export function openState(directory: string = join(stateBase(), DEFAULT_NAME)): State {
  const path = resolve(directory)
  return begin(path, openStore(path), machineIdentity())
}

/**
 * Opens the first of `node`, `node-1`, `node-2` … under `base` that no running process holds and no other machine has made: two nodes with
 * one identity would overrule each other for ever.
 *
 * @throws InUseError when all 256 names are held
 */
export function openFirstFree(base: string = stateBase(), name: string = DEFAULT_NAME, machine = machineIdentity()): FirstFree {
  const taken: string[] = []
  const foreign: string[] = []
  for (let i = 0; i < MAX_NODES; i++) {
    const candidate = i === 0 ? name : `${name}-${i}`
    const path = resolve(base, candidate)
    const maker = makerOf(path)
    if (machine !== undefined && maker !== undefined && maker !== machine) {
      foreign.push(path)
      continue
    }
    try {
      return { state: begin(path, openStore(path), machine), taken, foreign }
    } catch (error) {
      if (!(error instanceof InUseError)) throw error
      taken.push(candidate)
    }
  }
  throw new InUseError(`all ${MAX_NODES} node names under ${base} are held by running nodes or of other machines; give --state-dir`)
}

/** Without a look into the database, which its owner would find locked meanwhile. */
function makerOf(path: string): string | undefined {
  try {
    return readFileSync(join(path, MACHINE), 'utf8') || undefined
  } catch {
    return undefined
  }
}

function makePrivate(path: string): void {
  try {
    makeFolder(path, 0o700)
    if ((statSync(path).mode & 0o077) !== 0) chmodSync(path, 0o700)
  } catch (error) {
    throw new InvalidParametersError(`the state folder ${path} cannot be used: ${(error as Error).message}`, { cause: error })
  }
}

function openStore(path: string): Store {
  const file = join(path, 'state.sqlite')
  // An existing folder is not changed until its format version has been checked.
  if (!existsSync(file)) makePrivate(path)
  let store: Store | undefined
  try {
    store = new Store(file)
    makePrivate(path)
    return store
  } catch (error) {
    store?.close()
    if (!(error instanceof InUseError)) throw error
    throw new InUseError(`the state folder ${path} is held by another running node; stop it or give another --state-dir`)
  }
}

function begin(path: string, store: Store, machine: string | undefined): State {
  const meta = store.kv('meta')
  const boot = Number(new TextDecoder().decode(meta.get('boot') ?? new Uint8Array([48]))) + 1
  meta.put('boot', new TextEncoder().encode(String(boot)))
  if (machine !== undefined) writeFileSync(join(path, MACHINE), machine)
  return { directory: path, name: basename(path), boot, kv: namespace => store.kv(namespace), close: () => store.close() }
}
