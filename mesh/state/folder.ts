import { chmodSync, existsSync, statSync, writeFileSync } from 'node:fs'
import { homedir } from 'node:os'
import { basename, isAbsolute, join, resolve } from 'node:path'
import { InUseError, InvalidParametersError, MalformedError } from '../../common/index.ts'
import { readText } from '../system-files.ts'
import { isEmptyFile, lostStateError, MACHINE_FILE, STATE_FILE, wasUsed } from './damage.ts'
import { History } from './history.ts'
import { machineIdentity } from './machine.ts'
import { makeFolder } from './make-folder.ts'
import { type KeyValue, Store } from './store.ts'
import { whyUnwritable } from './writable.ts'

/** The number of node names that {@link openFirstFree} tries. */
const MAX_NODES = 256
const DEFAULT_NAME = 'node'

/** An open state folder. */
export interface State {
  /** Absolute path. */
  directory: string
  /** The folder's name, which is also the node's name on its machine. */
  name: string
  /** How many times this folder has been opened, including this time. It distinguishes the runs of a node. */
  boot: number
  /** The folder's runs, by which an old copy of it is recognized. */
  history: History
  kv(namespace: string): KeyValue
  /** @see Store.deferFlush */
  deferFlush(write: () => void): Promise<void>
  /** Returns the number of writes since the folder was opened. */
  changes(): number
  /** Returns why the folder cannot store data at the moment, such as a full disk, or undefined if it can. */
  fault(): string | undefined
  /** Makes earlier releases refuse the folder. Opening it does not. @throws the database's error if the disk is full */
  markMigrated(): void
  /** Releases the lock on the folder. */
  close(): void
}

/** The result of {@link openFirstFree}. */
export interface FirstFree {
  state: State
  /** The names that other processes had locked, in the order tried. It is empty for the first node on a machine. */
  taken: string[]
  /** The folders that were skipped because they belong to another machine, whose disk was cloned or is shared. */
  foreign: string[]
}

/** Returns the parent of this user's state folders, `$XDG_STATE_HOME/gradmesh`. */
export function stateBase(environment: NodeJS.ProcessEnv = process.env): string {
  const home = environment['XDG_STATE_HOME']
  // The XDG specification says that a relative path is to be ignored.
  return join(home && isAbsolute(home) ? home : join(homedir(), '.local', 'state'), 'gradmesh')
}

/**
 * Opens a state folder, creating it with mode 0700 if necessary, and locks it until `close` is called or the process exits. The folder is
 * marked as belonging to this machine.
 *
 * @param directory - by default the folder of the first node on this machine
 * @throws InUseError when another process holds it
 * @throws InvalidParametersError when it cannot be created or written
 * @throws DamagedStateError if its database has been emptied, deleted or cut short
 * @throws MalformedError if a newer release has written it; the folder is not changed then
 */
export function openState(directory: string = join(stateBase(), DEFAULT_NAME)): State {
  const path = resolve(directory)
  return createState(path, openStore(path), machineIdentity())
}

/**
 * Opens the first of `node`, `node-1`, `node-2` … under `base` that is not locked and does not belong to another machine. Two nodes with the
 * same identity would override each other's membership forever.
 *
 * @throws InUseError when all 256 names are held
 */
export function openFirstFree(base: string = stateBase(), name: string = DEFAULT_NAME, machine = machineIdentity()): FirstFree {
  const taken: string[] = []
  const foreign: string[] = []
  for (let i = 0; i < MAX_NODES; i++) {
    const candidate = i === 0 ? name : `${name}-${i}`
    const path = resolve(base, candidate)
    // The owner is in a file of its own, because opening the database would briefly lock the owner out.
    const owner = readText(join(path, MACHINE_FILE))
    if (machine !== undefined && owner !== '' && owner !== machine) {
      foreign.push(path)
      continue
    }
    try {
      return { state: createState(path, openStore(path), machine), taken, foreign }
    } catch (error) {
      if (!(error instanceof InUseError)) throw error
      taken.push(candidate)
    }
  }
  throw new InUseError(`all ${MAX_NODES} node names under ${base} are in use or belong to other machines; give --state-dir`)
}

/** Returns whether a node has opened this folder. */
export function isStateFolder(path: string): boolean {
  return existsSync(join(path, STATE_FILE)) || existsSync(join(path, MACHINE_FILE))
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
  const file = join(path, STATE_FILE)
  const used = wasUsed(file)
  // SQLite would take an empty file for a new database, and delete the log beside it.
  if (used && isEmptyFile(file)) throw lostStateError(file)
  // An existing folder is not changed until its format version has been checked.
  if (!existsSync(file)) makePrivate(path)
  let store: Store | undefined
  try {
    store = new Store(file)
    if (used && store.isEmpty()) throw lostStateError(file)
    makePrivate(path)
    return store
  } catch (error) {
    store?.close()
    if (!(error instanceof InUseError)) throw error
    throw new InUseError(`the state folder ${path} is held by another running node; stop it or give another --state-dir`)
  }
}

function createState(path: string, store: Store, machine: string | undefined): State {
  const fault = (): string | undefined =>
    whyUnwritable(path) ?? (isEmptyFile(join(path, STATE_FILE)) ? `${STATE_FILE} has been emptied or deleted` : store.fault())
  try {
    const meta = store.kv('meta')
    const boot = Number(new TextDecoder().decode(meta.get('boot') ?? new Uint8Array([48]))) + 1
    meta.put('boot', new TextEncoder().encode(String(boot)))
    const history = new History(meta, join(path, STATE_FILE))
    // An empty file names no owner, but still shows that the database has had data.
    writeFileSync(join(path, MACHINE_FILE), machine ?? '', { flag: machine === undefined ? 'a' : 'w' })
    return {
      directory: path,
      name: basename(path),
      boot,
      history,
      kv: namespace => store.kv(namespace),
      deferFlush: write => store.deferFlush(write),
      changes: () => store.changes,
      fault,
      markMigrated: () => store.markMigrated(),
      close() {
        try {
          history.close()
        } catch {
          // The folder is closed already or cannot be written. In that case the next run takes this one to have crashed, which is safe.
        }
        store.close()
      }
    }
  } catch (error) {
    store.close()
    if (error instanceof MalformedError) throw error
    throw new InvalidParametersError(`the state folder ${path} cannot be written: ${(error as Error).message}`, { cause: error })
  }
}
