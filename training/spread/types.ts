// The options and the public types of the jobs of `mesh python`. Commands import this file, so it loads nothing heavy.
import type { EnvironmentSpec } from '../../files/projects/options.ts'
import type { AnyJobStatus, CommonSpec, Division, JobState } from '../../jobs/types.ts'
import type { RelayAddress } from '../../mesh/index.ts'

export const SPREAD_KIND = 'spread'

/** The message of a job that has ended because its script was no longer heard. A script that is still there submits another. */
export const ABANDONED = 'stopped because its script has ended or cannot be reached'

/** A job whose trainers compute rows for a script that runs outside the mesh. */
export interface SpreadSpec extends CommonSpec, Pick<EnvironmentSpec, 'env' | 'requirements' | 'memory'> {
  kind: typeof SPREAD_KIND
  /** The script and its arguments, for display. */
  script: string
  /** The script's version of Python, such as `3.14`. Its code travels as bytecode, so trainers need the same. */
  pythonVersion: string
  /** The release of the script's command. Its trainers need the same. */
  release: string
  /** The peer id of the script's link, which is the only peer that the trainers serve. */
  link: string
  /** The device of the submitting node on which the script itself computes. The job reserves it, and starts no trainer there. */
  ownDevice?: string | undefined
  /** Under `--detach`, the job that runs the script. That one holds `ownDevice`, so this job leaves the device alone. */
  scriptJob?: string | undefined
}

export function isSpreadJob<Status extends AnyJobStatus>(status: Status): status is Status & { spec: SpreadSpec } {
  return status.kind === SPREAD_KIND
}

/** What a script's link sends its node twice a second. The job ends if that stops. */
export interface SpreadRequest {
  /** Asks for the link's certificate. */
  certify?: boolean | undefined
  /** Ends the job in this state. */
  end?: 'done' | 'failed' | 'stopped' | undefined
  message?: string | undefined
  division?: Division | undefined
  /** The lines that gradmesh has printed beside the script since the last request, for the job's log. */
  lines?: string[] | undefined
}

/** The limits on the `lines` of one request. */
export const MAX_LINES = 20
export const MAX_LINE_LENGTH = 2000

/** How a peer can be reached, and which relays the link should stay connected to. */
export interface Relays {
  relays: RelayAddress[]
  own: RelayAddress[] | null
  alive: string[]
}

export interface SpreadTrainer {
  /** Its peer id. */
  trainer: string
  /** Its host and its device, for messages. */
  name: string
  host: string
  endpoints: string[]
  relays: RelayAddress[]
}

export interface SpreadView {
  state: JobState
  message: string
  /** The trainers that are ready for a connection. */
  trainers: SpreadTrainer[]
  relays: Relays
  /** With `certify`: the mesh's name, the certificate in base64, and the addresses on which the node's own workers listen. */
  admission?: { mesh: string; certificate: string; listen: string[] }
}
