// Local times without an offset skip an hour in spring and repeat one in autumn. The data does not name its zone, so the change is
// recognized by its pattern, in the night before a Sunday of the months in which clocks are changed in either hemisphere.

const HOUR = 3600
const MONTHS_OF_CHANGE = [3, 4, 9, 10, 11]

function mayChangeClocks(hourStart: number): boolean {
  // Some countries change their clocks at midnight, which repeats the last hour of Saturday.
  const end = new Date(1000 * (hourStart + HOUR))
  return end.getUTCDay() === 0 && end.getUTCHours() <= 4 && MONTHS_OF_CHANGE.includes(end.getUTCMonth() + 1)
}

/** Returns whether two consecutive times, in seconds, are one step and the skipped hour of a change of clocks apart. */
export function skipsSummerHour(before: number, after: number, step: number): boolean {
  const skipped = Math.floor(before / HOUR + 1) * HOUR
  return step <= HOUR && after >= skipped + HOUR && Math.abs(after - before - HOUR - step) < step / 2 && mayChangeClocks(skipped)
}

/**
 * Gives the two passes of each repeated hour the first and the second half of that hour, so that sorting by time keeps them apart. Only
 * the order of the file tells the passes apart, so they are left as they are if the rows around them are in no order.
 *
 * @param rows - the ids of the rows, sorted by series, time and id
 * @returns the id of a row in the first repeated hour, if there is one
 */
export function separateRepeatedHours(rows: Uint32Array, series: Float64Array, times: Float64Array): number | undefined {
  const hourOf = (id: number) => Math.floor(times[id] / HOUR) * HOUR
  let first: number | undefined
  for (let start = 0, end = 1; start < rows.length; start = end++) {
    const [hour, own] = [hourOf(rows[start]), series[rows[start]]]
    while (end < rows.length && series[rows[end]] === own && hourOf(rows[end]) === hour) end++
    if ((end - start) % 2 === 1 || !mayChangeClocks(hour)) continue
    const ids = rows.subarray(start, end)
    if (!ids.every((id, i) => times[id] === times[ids[i ^ 1]] && times[id] !== times[ids[i + 2]])) continue
    const [before, after] = [rows[start - 1], rows[end]].map(id => (series[id] === own && Math.abs(hourOf(id) - hour) === HOUR ? id : -1))
    const runsIn = (direction: number) =>
      ids.every(id => (before < 0 || direction * (id - before) > 0) && (after < 0 || direction * (after - id) > 0))
    if (Math.max(before, after) < 0 || !(runsIn(1) || runsIn(-1))) continue
    const secondPass = runsIn(1) ? 1 : 0
    for (const [i, id] of ids.entries()) times[id] = hour + (times[id] - hour + (i % 2 === secondPass ? HOUR : 0)) / 2
    first ??= ids[0]
  }
  return first
}
