import { AdmissionError } from '../../common/index.ts'

/** The release that this process names in the admission handshake, without its patch number. */
export const RELEASE = '0.10.0'
/** The oldest release that may be in one mesh with this code. The newer side of a connection enforces that. */
export const OLDEST_PEER = '0.9.0'

export function isSupportedRelease(release: string): boolean {
  return release.localeCompare(OLDEST_PEER, 'en', { numeric: true }) >= 0
}

/** Two processes run releases that cannot be in one mesh. */
export class ReleaseError extends AdmissionError {
  /** The part of the message that is true on both sides of the connection. */
  readonly reason: string

  constructor(what: string, reason: string) {
    super(`${what}: ${reason}`)
    this.reason = reason
  }
}

/** @param release - the first two releases do not name themselves @throws ReleaseError if it is older than {@link OLDEST_PEER} */
export function checkRelease(peer: string, release = '0.2.0'): void {
  if (isSupportedRelease(release)) return
  const remedy = `upgrade the nodes that run it one release at a time, or stop all nodes and upgrade them together`
  throw new ReleaseError(`refused ${peer}`, `release ${release} is older than ${OLDEST_PEER}, which this mesh needs; ${remedy}`)
}
