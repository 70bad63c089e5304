import { checkFitsMessage, viewAsPayload } from '../actors/client.ts'

/** @throws TooLargeError if a call's result is too large for a response, whose encoding blocks the node */
export function checkResultSize(value: unknown): void {
  checkFitsMessage(
    viewAsPayload(value, 'result'),
    'result',
    'over HTTP; the call was executed. Use join({ client: true }) for large arrays'
  )
}
