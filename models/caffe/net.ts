import type { Message } from './message.ts'
import { parseText } from './text.ts'
import { upgradeNet } from './upgrade.ts'

/** A Caffe net that has been parsed and upgraded to the current format. */
export type CaffeNet = Message

/**
 * Parses a net in protobuf text format.
 *
 * @param file - the name of the text in error messages
 * @throws MalformedError in the form `file:line:column: …`
 */
export function parseNet(text: string, file: string): CaffeNet {
  return upgradeNet(parseText(text, 'NetParameter', file))
}
