import type { Clock, Logger } from '../../../../common/index.ts'
import type { Authority } from '../../../../mesh/index.ts'

const HOUR = 3_600_000

/**
 * Has a trainer's certificate renewed when half of its life is over: newcomers and broken channels need a valid one as long as the job runs.
 *
 * @param certify - asks the node for another certificate
 * @param wallClock - ms
 * @returns ends it
 */
export function keepCertified(
  authority: Pick<Authority, 'chain' | 'adopt'>,
  certify: () => Promise<Uint8Array>,
  { clock, logger, wallClock = Date.now }: { clock: Clock; logger: Logger; wallClock?: () => number }
): () => void {
  let cancel = () => {}
  const look = async () => {
    const { issued, expiry } = authority.chain()!.leaf
    if (wallClock() > (issued + expiry) / 2) {
      await certify()
        .then(certificate => authority.adopt(certificate))
        .catch(error => logger.warn(`this trainer's certificate is not renewed yet: ${error.message}`))
    }
    cancel = clock.setTimer(HOUR, () => void look())
  }
  void look()
  return () => cancel()
}
