import type { Clock, Logger } from '../../../common/index.ts'
import type { Authority } from '../../../mesh/index.ts'

const CHECK_INTERVAL_MS = 3_600_000
const MIN_INTERVAL_MS = 60_000

/**
 * Renews a trainer's certificate once half of its lifetime has passed. A valid one is needed throughout the job, to connect to joining
 * trainers and to reopen broken channels.
 *
 * @param certify - requests a new certificate from the node
 * @param wallClock - returns the time in milliseconds since the Unix epoch
 * @returns a function that stops the renewals
 */
export function keepCertified(
  authority: Pick<Authority, 'chain' | 'adopt'>,
  certify: () => Promise<Uint8Array>,
  { clock, logger, wallClock = Date.now }: { clock: Clock; logger: Logger; wallClock?: () => number }
): () => void {
  let cancel = () => {}
  const check = async () => {
    const { issued, expiry } = authority.chain()!.leaf
    if (wallClock() > (issued + expiry) / 2) {
      await certify()
        .then(certificate => authority.adopt(certificate))
        .catch(error => logger.warn(`this trainer's certificate is not renewed yet and will be requested again: ${error.message}`))
    }
    cancel = clock.setTimer(Math.min(CHECK_INTERVAL_MS, Math.max(MIN_INTERVAL_MS, (expiry - issued) / 8)), () => void check())
  }
  void check()
  return () => cancel()
}
