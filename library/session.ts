import { mkdtemp, rm } from 'node:fs/promises'
import { tmpdir } from 'node:os'
import { join } from 'node:path'
import { InvalidParametersError } from '../common/index.ts'
import { throwIfAborted } from '../datasets/pace.ts'
import { startEmbedded } from '../node/index.ts'
import type { EmbeddedNode, NodeService, StartEmbeddedOptions } from '../node/service-types.ts'

/** The options that `train`, `test`, `predict` and `features` share. */
export interface SessionOptions {
  /** A node from `join` or `embed`, which runs the job on its mesh and stays open. @default a private node that lasts for this call */
  node?: NodeService
  /** Without `node`: a Python interpreter with PyTorch, which a PyTorch model needs. */
  python?: string
  /** Stops the job. The call then rejects. */
  signal?: AbortSignal
  /** Receives each warning. @default `process.emitWarning` */
  onWarning?(message: string): void
}

/** Holds what one call of the library may need temporarily: an embedded node, and a folder for its inputs. */
export class Session {
  readonly warn: (message: string) => void
  /** The node that this session has started, if any. */
  embedded: EmbeddedNode | undefined
  readonly #options: SessionOptions
  #folder: string | undefined

  private constructor(options: SessionOptions) {
    this.#options = options
    this.warn = options.onWarning ?? (message => process.emitWarning(message, 'GradmeshWarning'))
  }

  /** Calls `work` with a session, and releases the session's resources afterwards. */
  static async run<T>(options: SessionOptions, work: (session: Session) => Promise<T>): Promise<T> {
    throwIfAborted(options.signal, 'the call')
    const session = new Session(options)
    try {
      return await work(session)
    } finally {
      if (session.#folder !== undefined) await rm(session.#folder, { recursive: true, force: true })
      await session.embedded?.close()
    }
  }

  async folder(): Promise<string> {
    this.#folder ??= await mkdtemp(join(tmpdir(), 'gradmesh-input-'))
    return this.#folder
  }

  /** Whether the job may run on other machines, which can get arrays in memory only as shared data. */
  async hasOtherNodes(): Promise<boolean> {
    const { node, signal } = this.#options
    return node !== undefined && (await node.status({ signal })).members.some(member => !member.self)
  }

  /** Returns the caller's node, or else starts an embedded one. */
  async node(settings: StartEmbeddedOptions): Promise<NodeService> {
    const { node, python, signal } = this.#options
    if (node !== undefined) return node
    this.embedded = await startEmbedded({ ...settings, python, signal })
    for (const warning of this.embedded.warnings) this.warn(warning)
    return this.embedded
  }
}

/** @throws InvalidParametersError if an option is neither a session's nor in `own`, because a misspelled one would otherwise be ignored */
export function checkOptionNames(caller: string, options: object, own: readonly string[]): void {
  const known = [...new Set([...own, 'node', 'python', 'signal', 'onWarning', 'onProgress'])]
  const unknown = Object.keys(options).find(name => !known.includes(name))
  if (unknown === undefined) return
  throw new InvalidParametersError(`${caller}() has no option '${unknown}'; its options are ${known.toSorted().join(', ')}`)
}
