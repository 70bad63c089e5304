/**
 * Finds the optimizers' state for each parameter in the text of a script's packed state, which packed-state.ts describes. A stage of a
 * pipeline has that state only for its own parameters, and the rest of its text is that of the other stages.
 */

const OPTIMIZER_START = '["dict",["state",["dict"'
const OPTIMIZER_END = ']],["param_groups",'
const NAMES_KEY = '["optimized",'

/** A range of a text. It is the state of one parameter if it has that parameter's index in an optimizer. */
export interface Passage {
  start: number
  end: number
  /** The number of optimizers whose state has ended before it. */
  optimizer: number
  parameter?: number
}

export function passagesOf(text: string): Passage[] {
  const passages: Passage[] = []
  let [start, optimizer] = [0, 0]
  for (let at = text.indexOf(OPTIMIZER_START); at >= 0; at = text.indexOf(OPTIMIZER_START, at)) {
    at += OPTIMIZER_START.length
    const before = { start, end: at, optimizer }
    const entries: Passage[] = []
    while (/^,\[\d/.test(text.slice(at, at + 3))) {
      const end = endOfList(text, at + 1)
      entries.push({ start: at, end, optimizer, parameter: Number.parseInt(text.slice(at + 2, end), 10) })
      at = end
    }
    // Another object may have a dictionary of that name.
    if (!text.startsWith(OPTIMIZER_END, at)) continue
    passages.push(before, ...entries)
    start = at
    optimizer++
  }
  return [...passages, { start, end: text.length, optimizer }]
}

/** Returns the names of each optimizer's parameters, if the text has them. */
export function optimizedNames(text: string): string[][] | undefined {
  const at = text.lastIndexOf(NAMES_KEY)
  if (at < 0) return undefined
  const [, [, ...lists]]: [string, [string, ...string[][]]] = JSON.parse(text.slice(at, endOfList(text, at)))
  return lists.map(list => list.slice(1))
}

/** Returns the position after the list that opens at `start`. */
function endOfList(text: string, start: number): number {
  const tokens = /"(?:[^"\\]|\\.)*"|[[\]]/g
  tokens.lastIndex = start
  let depth = 0
  for (let token = tokens.exec(text); token !== null; token = tokens.exec(text)) {
    depth += Number(token[0] === '[') - Number(token[0] === ']')
    if (depth === 0) return tokens.lastIndex
  }
  return text.length
}
