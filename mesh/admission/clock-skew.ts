import { AdmissionError } from '../../common/index.ts'
import { CLOCK_TOLERANCE_MS, formatDuration } from './certificate.ts'

/**
 * The clocks of two machines differ by more than {@link CLOCK_TOLERANCE_MS}. Records and certificates carry wall-clock times, so such nodes
 * would reject each other's jobs and devices while still being chosen to coordinate jobs and to vote. They do not connect at all.
 */
export class ClockSkewError extends AdmissionError {
  /** Both times are in milliseconds since 1970. */
  constructor(peer: string, theirTime: number, ourTime: number) {
    const difference = `${formatDuration(Math.abs(theirTime - ourTime))} ${theirTime > ourTime ? 'ahead of' : 'behind'}`
    super(
      `the clock of ${peer} is ${difference} this machine's clock (${minuteOf(theirTime)} there, ${minuteOf(ourTime)} here, UTC); ` +
        `nodes cannot work together if their clocks differ by more than ${formatDuration(CLOCK_TOLERANCE_MS)}, so correct the wrong clock, ` +
        "for example with 'timedatectl set-ntp true'"
    )
  }
}

function minuteOf(time: number): string {
  const date = new Date(time)
  return Number.isNaN(date.getTime()) ? 'an invalid time' : date.toISOString().slice(0, 16).replace('T', ' ')
}
