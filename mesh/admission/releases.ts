import { AdmissionError } from '../../common/index.ts'

/**
 * The releases in their order, without patch releases. The last one is this release, and a new release appends itself.
 *
 * A running mesh may mix a release only with the one before it. The newer side of a connection enforces that, because only it knows both.
 */
export const RELEASES: readonly string[] = ['0.1.0', '0.2.0', '0.3.0', '0.4.0', '0.5.0', '0.6.0', '0.7.0', '0.8.0', '0.9.0']

/** The release that this process names in the admission handshake. */
export const RELEASE = RELEASES.at(-1)!

/** Two processes run releases that cannot be in one mesh. */
export class ReleaseError extends AdmissionError {
  /** The part of the message that is true on both sides of the connection. */
  readonly reason: string

  constructor(what: string, reason: string) {
    super(`${what}: ${reason}`)
    this.reason = reason
  }
}

/** Returns the release of the sender of a handshake message. The oldest form of these messages has no time, and the next no release. */
export function releaseOfSender({ release, time }: { release?: string | undefined; time?: number | undefined }): string {
  return release ?? (time === undefined ? '0.1.0' : '0.2.0')
}

/** @throws ReleaseError if `release` is older than the one before the last of `releases` */
export function checkRelease(peer: string, release: string, releases = RELEASES): void {
  const index = releases.indexOf(release)
  const between = index < 0 ? [] : releases.slice(index + 1, -1)
  if (between.length === 0) return
  const reason = `release ${release} cannot be in one mesh with release ${releases.at(-1)}`
  throw new ReleaseError(`refused ${peer}`, `${reason}; upgrade the nodes that run ${release} through ${between.join(' and then ')}`)
}
