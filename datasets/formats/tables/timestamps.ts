/** Writes a timestamp of Parquet or Arrow as in ISO 8601, with microseconds if it has any. One that no `Date` can hold gives no text. */
export function timestampText(ticks: bigint, ticksPerSecond: bigint): string {
  const microseconds = (ticks * 1_000_000n) / ticksPerSecond
  const rest = ((microseconds % 1000n) + 1000n) % 1000n
  const text = new Date(Number((microseconds - rest) / 1000n)).toJSON() ?? ''
  return rest === 0n ? text : text.replace('Z', `${String(rest).padStart(3, '0')}Z`)
}
