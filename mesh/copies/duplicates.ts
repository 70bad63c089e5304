// A connected node that presents another run has either restarted or been cloned. If a stream still opens on its old connection, both
// processes are running, so the new one is refused. No machine id is involved, so this also works in containers. A refused process exits,
// unless it has other connections and is the older of the two.
//
// Two clones that start at the same moment and reach different members can both vote until one of them meets a member that has admitted the
// other.
import { encode } from '@ipld/dag-cbor'
import type { Connection } from '@libp2p/interface'
import { z } from 'zod'
import { AdmissionError, type Logger, orAborted, UnreachableError } from '../../common/index.ts'
import { DuplicateError } from '../admission/index.ts'
import { decodeChecked } from '../decode-checked.ts'
import type { Host } from '../host.ts'
import { addressOf } from '../host-names.ts'
import { scaledByLoad } from '../overload.ts'
import type { MeshRecord, Records } from '../records/index.ts'
import type { Mark, State } from '../state/index.ts'

/** Opening a stream of this protocol shows that a process is still running. */
const PROBE_PROTOCOL = '/gradmesh/still-running/1.0.0'
/** A restarted node waits this long if a connection of its last run is still open, as after a power failure. */
const PROBE_TIMEOUT_MS = 1500
/** The kind of the records that report a refused duplicate. The key is the peer id. */
const KIND = 'duplicate'
/** How long the problem is shown after the last refusal. */
const REPORT_TTL_MS = 15 * 60_000

const reportSchema = z.object({ address: z.string().max(256) })

export interface DuplicatesInit {
  state: Pick<State, 'directory' | 'history'>
  logger: Logger
  hostName(peer: string): string
}

/** Admits only one process for each identity, and tells both processes and the operator about a second one. */
export class Duplicates {
  readonly #init: DuplicatesInit
  /** The run at the other end of each open connection, by peer. */
  readonly #runs = new Map<string, Map<Connection, Mark>>()
  readonly #displaced = Promise.withResolvers<Error>()
  /** Resolves with the reason when this process must stop because another one has its identity. */
  readonly displaced: Promise<Error> = this.#displaced.promise
  #host: Host | undefined
  #records: Records | undefined

  constructor(init: DuplicatesInit) {
    this.#init = init
  }

  async attach(host: Host): Promise<void> {
    this.#host = host
    // The prober has its answer by now, so an error while closing the stream does not matter.
    await host.handle(PROBE_PROTOCOL, stream => stream.close().catch(() => {}))
    host.onRefused((_, error) => error instanceof DuplicateError && error.isOwn && this.#refused(host, error))
  }

  /** Starts to report duplicates to all members. @returns a function that stops it */
  report(records: Records): () => void {
    this.#records = records
    return records.on(KIND, record => this.#init.logger.warn(problemOf(record)))
  }

  problems(): string[] {
    return this.#records?.list(KIND).map(problemOf) ?? []
  }

  /**
   * Accepts a new connection from `run`, and closes those of the peer's runs that have ended.
   *
   * @throws DuplicateError if another run of the peer still answers
   */
  async admit(connection: Connection, run: Mark): Promise<void> {
    const peer = connection.remotePeer.toString()
    const others = [...(this.#runs.get(peer) ?? [])].filter(([, other]) => other.run !== run.run)
    const answers = others.length === 0 ? [] : await Promise.all(others.map(([other]) => this.#answers(other)))
    if (connection.status !== 'open') throw new UnreachableError(`${peer} closed the connection before it was admitted`)
    const running = others.find((_, i) => answers[i])
    if (running !== undefined) {
      this.#publish(peer, addressOf(connection.remoteAddr.toString()) ?? 'an unknown address')
      throw new DuplicateError(`its identity is in use by the running node ${this.#init.hostName(peer)}`, running[1].started, false)
    }
    const runs = this.#runs.get(peer) ?? new Map<Connection, Mark>()
    this.#runs.set(peer, runs.set(connection, run))
    connection.addEventListener('close', () => runs.delete(connection) && runs.size === 0 && this.#runs.delete(peer), { once: true })
    for (const [other] of others) other.abort(new UnreachableError(`${peer} has restarted`))
  }

  async #answers(connection: Connection): Promise<boolean> {
    const signal = AbortSignal.timeout(scaledByLoad(PROBE_TIMEOUT_MS))
    try {
      await orAborted(Promise.resolve(this.#host?.admission(connection)), 'waiting for an earlier connection', signal)
      const stream = await connection.newStream(PROBE_PROTOCOL, { signal })
      // Only the negotiation of the stream matters.
      void stream.close().catch(() => {})
      return true
    } catch {
      // Every failure means that the process does not answer.
      return false
    }
  }

  #publish(peer: string, address: string): void {
    const known = this.#records?.get(KIND, peer)
    // The duplicate dials every member, and one report of that is enough.
    if (known !== undefined && known.expiry - Date.now() > REPORT_TTL_MS - 60_000) return
    try {
      this.#records?.put(KIND, peer, encode({ address }), { ttl: REPORT_TTL_MS })
    } catch (error) {
      this.#init.logger.warn(`${describe(peer, address)}; the other members cannot be told: ${(error as Error).message}`)
    }
  }

  /** If each process has been admitted by some members, the one that started later gives way. */
  #refused(host: Host, { message, otherStarted }: DuplicateError): void {
    const { state, logger } = this.#init
    const isAdmitted = host.peers().some(peer => host.certificate(peer)?.leaf.role === 'node')
    if (isAdmitted && state.history.mark.started < otherStarted) {
      logger.warn(`${message}, which has a copy of this node's state folder`)
      return
    }
    const advice = 'to add this machine as another node, move the folder away and join with an invite or the shared key'
    this.#displaced.resolve(new AdmissionError(`${message}; its state folder and ${state.directory} are copies of each other; ${advice}`))
  }
}

function problemOf({ key, payload }: MeshRecord): string {
  try {
    return describe(key, decodeChecked(reportSchema, payload, 'the report of a duplicate is malformed').address)
  } catch {
    // The key alone says which node has a duplicate.
    return describe(key, 'an unknown address')
  }
}

function describe(peer: string, address: string): string {
  return `a second node with the identity of ${peer} was refused at ${address}; it has a copy of that node's state folder, and needs an empty one`
}
