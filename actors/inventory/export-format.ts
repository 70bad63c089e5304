// The text of an export: a header line, one line of JSON for each actor, and a last line that shows the text to be complete.
// The file appears only when it is complete, and only its owner can read it. An import checks the whole file before it writes anything.
import { stateToJson } from '../state-json.ts'
import type { ExportedActor } from './entry.ts'

export const EXPORT_HEADER = { type: 'actor-export', format: 1 }
export const EXPORT_END = { type: 'end' }
const PART_LENGTH = 1024 * 1024

/** Yields the text of an export in parts, and calls `onActor` after each actor. */
export async function* exportText(actors: AsyncIterable<ExportedActor>, onActor: () => void): AsyncGenerator<string> {
  let text = `${JSON.stringify(EXPORT_HEADER)}\n`
  for await (const actor of actors) {
    text += `${JSON.stringify(stateToJson(actor))}\n`
    onActor()
    if (text.length < PART_LENGTH) continue
    yield text
    text = ''
  }
  yield `${text}${JSON.stringify(EXPORT_END)}\n`
}
